"""Two replicas of a node, which compete for the lease in their shared database.

The process that holds the lease on the primary is `World.process`, as in a schedule without replicas. One that has
lost the lease and has not noticed is *deposed*. It keeps receiving messages, and sleeps until an event wakes it.
A follower only forwards, which the network already simulates as a delay or a loss.
"""

from collections.abc import Coroutine
from contextlib import suppress
from functools import partial
from typing import Any

from nodes.core.replication.lease import Lease, LeaseTimer
from nodes.storage.errors import LeaseLost
from tests.simulation.simulator.bank import Bank
from tests.simulation.simulator.database import Connection, Server
from tests.simulation.simulator.disk import Disk
from tests.simulation.simulator.gateway import Gateway
from tests.simulation.simulator.network import CALLS, Message
from tests.simulation.simulator.oracle import require
from tests.simulation.simulator.process import finish
lazy from tests.simulation.simulator.world import World

LEASE_MS = 1500


class Replica:
    """One replica: a follower, a candidate that is starting a term, or a leader, which may be deposed."""

    def __init__(self, name: str, replicas: ReplicaSet, world: World) -> None:
        self.name = name
        self.server = replicas.primary
        self.campaign: Coroutine[str, None, None] | None = None
        """The start of a term, while it waits for the database."""
        self.process: Gateway | Bank | None = None
        self.connection: Connection
        self._timer = LeaseTimer(LEASE_MS)
        self._clock_ms = 0
        """Unrelated to the world's time, since safety must depend on no clock."""
        self._seen: tuple[Lease, int] | None = None
        """The lease that it read last, and since when."""
        self._replicas = replicas
        self._world = world

    def poll(self, elapsed_ms: int) -> None:
        """Read the lease and try to take it, or continue to start a term. A leader does nothing."""
        if self.campaign is None and self.process is None and self.server.node not in self._world.detached:
            self._clock_ms += elapsed_ms
            self.campaign = self._compete()
        if campaign := self.campaign:
            self.campaign = None
            try:
                self._world.trace("wait", self.name, campaign.send(None))
                self.campaign = campaign
            except StopIteration:
                pass
            except LeaseLost:
                self.follow()

    def follow(self) -> None:
        """Drop all state of a term, and connect to the primary."""
        if self.campaign is not None:
            self.campaign.close()
        self.campaign, self.process, self.server = None, None, self._replicas.primary

    async def _compete(self) -> None:
        world, replicas = self._world, self._replicas
        if self.server.is_down:
            self.server = replicas.primary
        server, lease = self.server, self.server.lease
        if self._seen is None or self._seen[0] != lease:
            self._seen = lease, self._clock_ms
        is_expired = not lease.holder or self._clock_ms - self._seen[1] >= LEASE_MS
        may_take = self._timer.may_take(lease, self._clock_ms)
        require(may_take == is_expired, "I10 a lease is taken exactly if it is free or has expired", lease)
        if not may_take:
            return
        holder = world.rngs["lease holders"].randbytes(8).hex()
        await server.execute(partial(self._take, server, lease, holder))
        self.connection = Connection(server, holder)
        self.process = await world.boot(server.node, self.connection)
        if server is replicas.primary and server.lease.holder == holder:
            world.lead(self.process)

    async def _take(self, server: Server, seen: Lease, holder: str) -> None:
        if server.lease != seen:
            raise LeaseLost("the lease has changed")
        self._world.trace("take", self.name)
        server.lease = Lease(holder, "", seen.renewals + 1)
        if server is self._replicas.primary:
            self._world.depose(server.node)


class ReplicaSet:
    """The replicas of one node, and their database."""

    def __init__(self, node: str, world: World) -> None:
        self.node = node
        self.primary = Server(node, world.disks[node], world)
        self.members = [Replica(f"{node}-{number}", self, world) for number in (1, 2)]
        self._previous: Server | None = None
        self._world = world

    def reopen(self) -> None:
        """Start afresh on the node's disk. The set is changed in place, because a scenario may be using it."""
        self.primary, self._previous = Server(self.node, self._world.disks[self.node], self._world), None
        for replica in self.members:
            replica.follow()

    def list_deposed(self) -> list[Any]:
        """Return the processes that have lost the lease without noticing."""
        return [each.process for each in self.members if each.process and each.process.is_deposed]

    def elect(self) -> None:
        """Let the lease expire for a follower, if there is one, which then tries to start a term."""
        if followers := [each for each in self.members if each.process is None]:
            replica = self._world.rngs["elections"].choice(followers)
            replica.poll(0)
            while replica.campaign:
                replica.poll(0)
            replica.poll(LEASE_MS)
            while replica.campaign:
                replica.poll(0)

    def end_term(self, process: object) -> None:
        """Make the replica that ran ``process`` a follower."""
        for replica in self.members:
            if replica.process is process:
                replica.follow()

    def route(self, message: Message) -> bool:
        """Hand a message to the deposed leaders that get it. Return whether the leader gets it too."""
        for process in self.list_deposed():
            if self._world.rngs["stray messages"].random() < self._world.stray_rate:
                getattr(process, message.kind)(message)
                if message.kind in CALLS:
                    return False
        return True

    def fail_over(self, spare: Disk | None) -> None:
        """Promote the standby. With a ``spare`` disk, the old primary keeps serving those connected to it."""
        if self._previous is not None:
            self._previous.is_down = True
        self._previous, self.primary = self.primary, self.primary.promote_standby(spare)
        self._world.depose(self.node)

    def apply_late_write(self) -> None:
        """Let a write arrive whose sender has given up."""
        if late := self.primary.late:
            self._world.trace("late write", self.node)
            with suppress(LeaseLost):
                finish(self.primary.apply_locally(late.pop(0)))

    def stop_faults(self) -> None:
        """Wake the deposed leaders once more. Then only the leader, if any, and followers are left."""
        for process in self.list_deposed():
            self._world.run(process)
        for process in self.list_deposed():
            self._world.end_process(process)
        for replica in self.members:
            if replica.process is None:
                replica.follow()
