"""A database that replicas share: a primary with a synchronous standby, its lease, and its failovers.

It stands in for `nodes.storage.postgres`, as `nodes.storage.interface` describes it. The rows are kept by the real
SQLite store. A write that does not succeed ends in one of three ways, which its sender cannot tell apart:

    lost             it never arrives
    late             it arrives after its sender has given up
    unacknowledged   it is visible on the primary, but the standby lacks it, so a failover may take it back

The log is ordered: once a write is acknowledged, the standby has all earlier ones too.
"""

from collections.abc import Awaitable, Callable
from enum import Enum
from functools import partial
from typing import Any, NamedTuple

from nodes.core.models import Decision
from nodes.core.replication.lease import Lease
from nodes.storage.errors import LeaseLost
from tests.simulation.simulator.disk import Disk
from tests.simulation.simulator.network import GATEWAY
from tests.simulation.simulator.oracle import read_decisions
from tests.simulation.simulator.process import ASYNC_METHODS, finish, open_store
lazy from tests.simulation.simulator.world import World

Statement = Callable[[], Awaitable[Any]]
Failure = Enum("Failure", ["lost", "late", "unacknowledged"])


class _Version(NamedTuple):
    """A server's contents before a write."""

    image: bytes
    lease: Lease
    last_sequence: int
    watermark: int


class Server:
    """A primary. After a failover it is down, or else stale: it still responds, but has no standby."""

    def __init__(self, node: str, disk: Disk, world: World) -> None:
        self.node, self.disk, self.store = node, disk, open_store(node, disk)
        self.lease = Lease("", "", 0)
        self.last_sequence = self.watermark = 0
        """The gateway's newest decision, and the newest that a leader has seen acknowledged."""
        self.is_down = self.is_stale = False
        self.fails_commits = False
        """Whether every commit fails. Other writes fail at the world's ``write_failure_rate``."""
        self.late: list[Statement] = []
        self._unreplicated: list[_Version] = []
        self._world = world

    def check_connection(self) -> None:
        """Raise `LeaseLost` if the server is down."""
        if self.is_down:
            raise LeaseLost("the connection broke")

    async def execute(self, statement: Statement, *, is_commit: bool = False) -> Any:
        """Run a statement that writes, and wait for the standby. Raises `LeaseLost`."""
        self.check_connection()
        world = self._world
        if not (
            self.is_stale
            or (is_commit and self.fails_commits)
            or world.happens(f"failed writes of {self.node}", world.write_failure_rate)
        ):
            result = await statement()
            self._unreplicated.clear()
            return result
        failure = world.rngs["kind of failed write"].choice([*Failure, *[Failure.unacknowledged] * 3])
        world.trace("write", self.node, failure.name)
        if failure is Failure.unacknowledged:
            result = await self.apply_locally(statement)
            raise LeaseLost("warning: the standby may not have the commit")
        if failure is Failure.late:
            self.late.append(statement)
        raise LeaseLost("timed out")

    async def apply_locally(self, statement: Statement) -> Any:
        """Run a statement that the standby does not receive yet."""
        image = self.disk.connection.serialize("main")
        self._unreplicated.append(_Version(image, self.lease, self.last_sequence, self.watermark))
        return await statement()

    def promote_standby(self, spare: Disk | None) -> Server:
        """Return the new primary, which gets the disk. This one goes down, or stays up on a ``spare`` disk."""
        disk = self.disk
        newest = _Version(disk.connection.serialize("main"), self.lease, self.last_sequence, self.watermark)
        kept = self._world.rngs["failovers"].choice([*self._unreplicated[:1], *self._unreplicated, newest])
        self._world.trace("failover", self.node, "complete" if kept is newest else "takes back", bool(spare))
        self.is_down, self.is_stale = spare is None, True
        if spare is not None:
            spare.restore(newest.image)
            self.disk, self.store = spare, open_store(self.node, spare)
        if kept is not newest:
            disk.restore(kept.image)
        promoted = Server(self.node, disk, self._world)
        _, promoted.lease, promoted.last_sequence, promoted.watermark = kept
        return promoted

    def read_to_watermark(self) -> list[Decision]:
        """Return the decisions that a follower may read, as `Follower.read_decisions` does."""
        decisions: list[Decision] = finish(self.store.read_decisions(0, self.watermark))
        return decisions

    def open_standby(self) -> Disk:
        """Return what no failover can take back. Only checks know this."""
        return Disk(self._unreplicated[0].image) if self._unreplicated else self.disk

    def list_durable(self) -> list[Decision]:
        """Return the decisions of `open_standby`, without the cost of opening it."""
        durable = self._unreplicated[0] if self._unreplicated else self
        return read_decisions(self.disk)[: durable.last_sequence]


class Connection:
    """A leader's store. It reads whatever its server has, and writes only while ``holder`` holds the lease."""

    def __init__(self, server: Server, holder: str) -> None:
        self.server, self.holder = server, holder
        self._acknowledged = 0

    def __getattr__(self, name: str) -> Any:
        if name not in ASYNC_METHODS:
            return getattr(self.server.store, name)
        return partial(self._write if name in ("begin_epoch", "commit") else self._read, name)

    async def fence(self) -> None:
        """Renew the lease, which is a write without rows."""
        await self._write("fence")

    async def _read(self, name: str, *arguments: Any) -> Any:
        self.server.check_connection()
        return await getattr(self.server.store, name)(*arguments)

    async def _write(self, name: str, *arguments: Any) -> Any:
        server = self.server

        async def statement() -> Any:
            if server.lease.holder != self.holder:
                raise LeaseLost("another replica has the lease")
            server.lease = Lease(server.lease.holder, "", server.lease.renewals + 1)
            if name == "commit" and server.node == GATEWAY:
                server.last_sequence += len(arguments[0].decisions)
            server.watermark = max(server.watermark, self._acknowledged)
            return await getattr(server.store, name)(*arguments)

        result = await server.execute(statement, is_commit=name == "commit")
        self._acknowledged = server.last_sequence
        return result
