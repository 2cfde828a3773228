"""The cells of the matrix: which process crashes at which point, how, and at which pass through it."""

import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase

from orchestrator.chaos.crash_registry import POINTS, Point, Provocation, Store
from orchestrator.chaos.crashing import Crash, processes_of
from orchestrator.config.cluster_yaml import ClusterConfig

SHELL = "shell"
_HIT_MAX = 12
_ACTIONS = {Store.NONE: ("kill",), Store.WRITING: ("kill", "full"), Store.COMMITTED: ("kill", "commit-then-error")}


@dataclass(frozen=True, slots=True)
class Row:
    """The result of a cell; ``recovered_after_s`` is None if the process was never hit or did not recover."""

    crash: Crash
    is_hit: bool
    recovered_after_s: float | None
    money: tuple[str, ...] = ()
    in_doubt: tuple[str, ...] = ()
    told: tuple[str, ...] = ()
    failure: str = ""
    """Why the cell could not be judged."""

    @property
    def is_good(self) -> bool:
        """Whether the crash happened and everything was in order afterwards."""
        return self.is_hit and self.recovered_after_s is not None and not self.faults

    @property
    def faults(self) -> tuple[str, ...]:
        """Everything that is wrong, one line each."""
        missed = () if self.is_hit else (f"was not reached: {self.crash.point.provoked_by}",)
        return (*missed, *self.money, *self.in_doubt, *self.told, *([self.failure] if self.failure else []))


def is_any_point(patterns: Sequence[str]) -> bool:
    """Return whether any point matches the patterns."""
    return any(_is_meant(point, patterns) for point in POINTS)


def make_cells(config: ClusterConfig, patterns: Sequence[str], seed: int, *, every_bank: bool) -> Iterator[Crash]:
    """Yield crashes at each matching point, in every process that reaches it; of the banks, only a random one."""
    lot = random.Random(seed)
    for point in POINTS:
        banks = config.banks if every_bank else [lot.choice(list(config.banks))]
        for process in (each for each in processes_of(point, config) if each in banks or each not in config.banks):
            for action in (*_ACTIONS[point.store], *(("kill-twice",) if point.is_of_start else ())):
                is_often = point.provoked_by is Provocation.LOAD and process != SHELL
                hit = lot.randint(1, _HIT_MAX) if is_often else 1
                if _is_meant(point, patterns):
                    yield Crash(process, point, action, hit)


def _is_meant(point: Point, patterns: Sequence[str]) -> bool:
    return any(fnmatchcase(point.name, pattern) for pattern in patterns)


def is_on_fresh_ground(point: Point) -> bool:
    """Return whether the crash needs a cluster that is starting or ending, with nobody paying."""
    return point.provoked_by in (Provocation.FIRST_START, Provocation.WIPE)


def provocation_of(crash: Crash) -> Provocation:
    """Return what brings a process to its point: a shell reaches the store's points by paying, unlike a node."""
    is_of_store = crash.process == SHELL and crash.point.process == "store"
    return Provocation.SHELL if is_of_store else crash.point.provoked_by
