"""What the two kinds of random history have in common."""

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Mapping
from datetime import date, datetime, time
from pathlib import Path
from random import Random
from uuid import UUID

from tests.simulation.books.cluster import Cluster, running_cluster
from tests.simulation.books.model import DAY, ZONE
from tests.support.postgres import Postgres

FIRST_DAY = date(2026, 3, 22)
"""A short run still crosses the end of a month, and the start of daylight saving time."""
IBANS = "DE02120300000000202051", "DE02500105170137075030", "DE02100500000054540402"
WHY = {"actor": "eve", "reason": "a test"}


class History(ABC):
    """One history. ``seen`` counts what has happened in it, and ``story`` tells it."""

    def __init__(self, cluster: Cluster, random: Random) -> None:
        self.seen, self.story = Counter[str](), list[str]()
        self._cluster, self._random, self._today = cluster, random, FIRST_DAY

    @classmethod
    def play(cls, seed: int, days: int, root: Path, postgres: Postgres | None = None) -> Counter[str]:
        """Play a history in an empty directory, and return what has happened. An error's notes tell the story."""
        with running_cluster(root, datetime.combine(FIRST_DAY, time(), ZONE), postgres) as cluster:
            history = cls(cluster, Random(seed))
            try:
                history.run(days)
            except BaseException as error:
                error.add_note("\n".join([*history.story, f"This was {cls.__name__}, seed {seed}, {days} days."]))
                raise
            return history.seen

    @abstractmethod
    def run(self, days: int) -> None:
        """Play the days, and raise `AssertionError` when the cluster differs from the model."""

    def _note(self, event: str, details: object = "") -> None:
        self.seen[event] += 1
        self.story.append(f"{self._today} {event} {details}")

    def _take_step(self, weights: Mapping[Callable[[], object], float]) -> None:
        [step] = self._random.choices(list(weights), weights.values())
        self._note(step.__name__.strip("_").replace("_", " "))
        step()

    def _new_id(self) -> str:
        return str(UUID(int=self._random.getrandbits(128), version=4))

    def _some_day(self, first: date, last: date) -> date:
        return min(last, first + self._random.randint(0, max(0, (last - first).days)) * DAY)
