"""What the simulated nodes share: a queue of events, a store that suspends, and one step in progress at a time.

A step does not run on an event loop. It is a coroutine that the schedule resumes by hand, so a seed
decides everything that happens while the step waits for its store.
"""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine, Generator
from functools import partial
from inspect import getmembers, iscoroutinefunction
from types import coroutine
from typing import Any

from nodes.storage.interface import BankStore, GatewayStore
from nodes.storage.sqlite.bank import SqliteBankStore
from nodes.storage.sqlite.gateway import SqliteGatewayStore
from tests.simulation.simulator.disk import Disk
from tests.simulation.simulator.network import GATEWAY
lazy from tests.simulation.simulator.world import World

ASYNC_METHODS = {name for each in (GatewayStore, BankStore) for name, _ in getmembers(each, iscoroutinefunction)}
_READ_FACTOR = 0.25
"""How often other calls suspend, relative to commits."""
ALWAYS_SUSPENDS = 1 / _READ_FACTOR
"""The suspension rate at which reads always suspend too."""


def finish[Result](step: Coroutine[Any, Any, Result]) -> Result:
    """Run a coroutine to its end, with nothing happening while it is suspended."""
    try:
        while True:
            step.send(None)
    except StopIteration as end:
        result: Result = end.value
        return result


def open_store(node: str, disk: Disk) -> Any:
    """Return the real store of a node."""
    return (SqliteGatewayStore if node == GATEWAY else SqliteBankStore)(disk.connection)


class SuspendingStore:
    """Wraps a store. Each call may suspend before it has any effect, and again after it has had its effect."""

    def __init__(self, store: object, world: World) -> None:
        self._store = store
        self._world = world

    def __getattr__(self, name: str) -> Any:
        method = getattr(self._store, name)
        # The fence of a file does nothing.
        may_suspend = (
            self._world.suspension_rate and name in ASYNC_METHODS and (name != "fence" or self._world.replicas)
        )
        return partial(self._call, name, method) if may_suspend else method

    async def _call[Result](
        self, name: str, method: Callable[..., Awaitable[Result]], *arguments: object
    ) -> Result:
        world = self._world
        chance = world.suspension_rate * (1 if name == "commit" else _READ_FACTOR)
        if world.happens("suspensions", chance):
            await suspend(f"before {name}")
        result = await method(*arguments)
        if world.happens("suspensions", chance):
            await suspend(f"after {name}")
        return result


@coroutine
def suspend(where: str) -> Generator[str]:
    """Hand control back to the schedule."""
    yield where


class Process(ABC):
    """A node's engine. It loses its memory, and the step in progress, when it crashes."""

    query_type: Callable[..., object]

    def __init__(self, name: str, world: World) -> None:
        self.name = name
        self.inbox: list[Any] = []
        self.step: Coroutine[str, None, None] | None = None
        """The batch that waits for the store, if there is one."""
        self.waits_at = ""
        """Where a step was last suspended, such as "before commit"."""
        self._world = world

    @property
    def has_work(self) -> bool:
        """Whether events are queued, or a step is suspended."""
        return bool(self.inbox or self.step)

    @property
    def is_deposed(self) -> bool:
        """Whether it has lost the lease. Only the schedule and the checks know that."""
        return self._world.process(self.name) is not self

    def put(self, event: object) -> None:
        """Queue an event, in place of the real engine's `BatchQueue`."""
        self.inbox.append(event)

    def query[Result](self, run: Callable[[Any], Awaitable[Result]], reply: Callable[[Result], None]) -> None:
        """Queue a function that runs between two batches. ``reply`` gets its result after the fence."""
        results: list[Result] = []

        async def keep_result(state: object) -> None:
            results.append(await run(state))

        self.inbox.append(self.query_type(keep_result, lambda: reply(results[0])))

    def work(self) -> None:
        """Continue the suspended step, if any, and then process the queue. Raises `Killed` or `LeaseLost`."""
        if self.step is not None:
            self._continue(self.step)
        if self.step is None:
            events, self.inbox = self.inbox, []
            self._continue(self._process_batch(events))

    def _continue(self, step: Coroutine[str, None, None]) -> None:
        self.step = None
        try:
            where = step.send(None)
        except StopIteration:
            return
        self.step, self.waits_at = step, where
        self._world.trace("wait", self.name, where)
        self._world.maybe_crash(self.name, where)
        if self._world.happens("readers during steps", 0.3):
            self.read()

    @abstractmethod
    def read(self) -> None:
        """Queue a reader, which compares what it sees with the disk."""

    @abstractmethod
    async def _process_batch(self, events: list[Any]) -> None:
        """Process the events, check the results, and send them."""
