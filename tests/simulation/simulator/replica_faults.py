"""The events of schedules with replicas: takeovers, deposed leaders that wake, and failovers of a database."""

from collections.abc import Iterator
from contextlib import contextmanager

from nodes.core.replication.lease import Lease
from nodes.storage.errors import LeaseLost
from tests.simulation.simulator.events import ALWAYS, SOMETIMES, BaseEvents, WeightedEvent
from tests.simulation.simulator.gateway import Call, Gateway
from tests.simulation.simulator.network import BANKS, CALLERS, GATEWAY, Message
from tests.simulation.simulator.oracle import read_holds
from tests.simulation.simulator.process import ALWAYS_SUSPENDS, finish
from tests.simulation.simulator.replicas import LEASE_MS, ReplicaSet
from tests.simulation.simulator.world import SPARE_DISKS, World

_PAYMENT_STEPS = "pay", "receive", "receive_response", "receive"
"""The messages of a payment, in order. The last two cause the commits of the gateway and of the banks."""


class ReplicaFaults:
    """The events of replicas in one world. Most of them hit the gateway and one of the banks."""

    def __init__(self, world: World, base: BaseEvents) -> None:
        self._world = world
        self._rng = world.rngs["replica faults"]
        self._base = base
        self._bank = self._rng.choice(BANKS)
        world.write_failure_rate = self._rng.choice([0, 0.02, 0.1])
        world.stray_rate = self._rng.choice([0, 0.1, 0.5])

    def weighted_events(self) -> list[WeightedEvent]:
        """Return what may happen, and how often."""
        return [
            (4, ALWAYS, self._poll),
            (1, ALWAYS, lambda: self._choose().elect()),
            (4, ALWAYS, lambda: self._wake(self._choose())),
            (2, SOMETIMES, self._renew),
            (0.3, SOMETIMES, self._resign),
            (1, SOMETIMES, lambda: self._fail_over(self._choose())),
            (2, SOMETIMES, lambda: self._choose().apply_late_write()),
            (2, ALWAYS, self._copy_decisions),
            (2, ALWAYS, self._replace_leader_during_step),
            (2, ALWAYS, self._replace_idle_leader),
            (1, SOMETIMES, self._doubt_a_commit),
            (0.5, SOMETIMES, self._pause_during_start),
            (1, SOMETIMES, self._fail_over_during_start),
        ]

    def _choose(self) -> ReplicaSet:
        return self._world.replicas[self._rng.choice((*[GATEWAY] * 4, *[self._bank] * 2, self._rng.choice(BANKS)))]

    # -- single events ----------------------------------------------------------

    def _poll(self) -> None:
        self._rng.choice(self._choose().members).poll(self._rng.choice((1, LEASE_MS - 1, LEASE_MS)))

    def _wake(self, replicas: ReplicaSet) -> None:
        """Let deposed leaders continue, usually with one more request."""
        for process in replicas.list_deposed():
            self._world.trace("wake", process.name)
            if isinstance(process, Gateway):
                self._prompt(process)
            elif self._rng.random() < 0.5:
                process.read()
            self._world.run(process)

    def _prompt(self, gateway: Gateway) -> None:
        """Give a deposed gateway a request. One at a time, since the fence for any of them ends its term."""
        world, bank, transaction = self._world, self._bank, self._world.observer.choose_requested()
        in_doubt = [hold.attempt for hold in read_holds(world.disks[bank])]
        if gateway.has_work and self._rng.random() < 0.7:
            return
        match self._rng.choice(("read", "pay", "inquire", "connect", "handshake", "snapshot", "snapshot")):
            case "read":
                gateway.read()
            case "pay" if transaction:
                if self._rng.random() < 0.5:
                    gateway.lose_stream(bank)
                gateway.pay(Message(CALLERS, GATEWAY, "pay", Call(CALLERS, 0, transaction)))
            case "inquire":
                gateway.inquire(Message(bank, GATEWAY, "inquire", in_doubt))
            case "connect":
                gateway.connect(bank, in_doubt)
            case "handshake":
                world.open_stream(bank, gateway)
            case "snapshot" if world.has_streams:
                gateway.start_snapshot(retain_state=False)

    def _renew(self) -> None:
        """Have a store renew its lease, which it also does in the middle of a step."""
        replica = self._rng.choice(self._choose().members)
        if replica.process is not None:
            self._world.trace("renew", replica.name)
            try:
                finish(replica.connection.fence())
            except LeaseLost:
                self._world.end_process(replica.process)

    def _resign(self) -> None:
        replicas = self._choose()
        if self._world.process(replicas.node):
            self._world.trace("resign", replicas.node)
            self._world.kill(replicas.node)
            replicas.primary.lease = Lease("", "", replicas.primary.lease.renewals + 1)

    def _fail_over(self, replicas: ReplicaSet) -> None:
        replicas.fail_over(self._rng.choice((None, SPARE_DISKS[replicas.node])))

    def _copy_decisions(self) -> None:
        """Have a replica of the gateway read the decisions for its transactions.json."""
        server = self._rng.choice(self._world.replicas[GATEWAY].members).server
        if not server.is_down:
            self._world.observer.told.check_durable("transactions.json shows", server.read_to_watermark())

    # -- scenarios --------------------------------------------------------------

    def _replace_leader_during_step(self) -> None:
        """Pause a leader within a step of a payment. Its successor gets a retry, and then the old leader wakes."""
        world, base, replicas = self._world, self._base, self._choose()
        world.trace("scenario: replace leader during step", replicas.node)
        self._prepare(replicas)
        with self._calm():
            world.callers.request_from(self._bank)
            *earlier, last = _PAYMENT_STEPS[: self._rng.choice((1, 1, 2, 3, 4))]
            for kind in earlier:
                base.deliver_in_order(kind)
            if world.gateway and world.has_streams and replicas.node != GATEWAY:
                world.gateway.start_snapshot(retain_state=False)
                world.process_batch(GATEWAY)
            for message in [each for each in world.network.in_transit if each.kind == last]:
                base.try_deliver(message)
        if leader := world.process(replicas.node):
            if self._rng.random() < 0.3:
                leader.read()
            self._pause_within_step(replicas, self._rng.choice((1, 2, 2, 3, 3, 4, 5, 6)))
        self._replace_leader(replicas)

    def _replace_idle_leader(self) -> None:
        """Replace a leader that has nothing to do, or only a handshake or a reader."""
        replicas = self._choose()
        self._world.trace("scenario: replace idle leader", replicas.node)
        self._prepare(replicas)
        if (draw := self._rng.random()) < 0.3 and (gateway := self._world.gateway):
            gateway.start_handshake(self._bank)
            self._pause_within_step(replicas, self._rng.choice((4, 6)))
        elif draw < 0.5 and (leader := self._world.process(replicas.node)):
            if replicas.node == GATEWAY:
                self._world.callers.request_from(self._bank)
            leader.read()
            self._pause_within_step(replicas, 2)
        self._replace_leader(replicas)

    def _doubt_a_commit(self) -> None:
        """Fail the commit of a payment. Then the banks inquire, before or after a failover or a takeover."""
        world, replicas = self._world, self._choose()
        world.trace("scenario: doubt a commit", replicas.node)
        self._prepare(replicas)
        world.callers.request_from(self._bank)
        self._base.deliver_in_order(*_PAYMENT_STEPS[: 2 if replicas.node == GATEWAY else 3])
        with self._calm(failing=replicas):
            self._base.deliver_in_order("receive_response", "receive")
        self._copy_decisions()
        if self._rng.random() < 0.5:
            self._fail_over(replicas)
        for _ in range(2):
            if bank := world.banks[self._bank]:
                bank.ask()
            self._base.deliver_in_order("inquire", "receive_decisions")
            if self._rng.random() < 0.5:
                replicas.apply_late_write()
            replicas.elect()
        replicas.apply_late_write()

    def _pause_during_start(self) -> None:
        """Pause a replica while it loads its state, until its successor has written."""
        world, replicas = self._world, self._choose()
        world.trace("scenario: pause during start", replicas.node)
        self._base.kill(replicas.node)
        first, second = self._rng.sample(replicas.members, 2)
        with self._calm(suspension_rate=ALWAYS_SUSPENDS):
            for _ in range(self._rng.randrange(2, 10)):
                first.poll(LEASE_MS)
        with self._calm():
            second.poll(0)
            second.poll(LEASE_MS)
        self._pay_at_successor(failing=replicas)
        with self._calm():
            first.poll(0)
        self._wake(replicas)

    def _fail_over_during_start(self) -> None:
        """Fail over after a takeover that may be unacknowledged, so that an epoch can be issued twice."""
        world, replicas = self._world, self._choose()
        world.trace("scenario: fail over during start", replicas.node)
        with self._calm():
            world.write_failure_rate = 0.6
            replicas.elect()
        self._fail_over(replicas)

    # -- steps of scenarios -----------------------------------------------------

    def _prepare(self, replicas: ReplicaSet) -> None:
        """Give a node a leader and a follower, and let earlier payments end."""
        for process in replicas.list_deposed():
            self._world.end_process(process)
        with self._calm():
            self._base.settle()
            for _ in range(3):
                self._base.deliver_as_batches()

    def _pause_within_step(self, replicas: ReplicaSet, point: int) -> None:
        """Run a leader up to the n-th point at which its store can suspend."""
        with self._calm(suspension_rate=ALWAYS_SUSPENDS):
            for _ in range(point):
                self._world.process_batch(replicas.node)

    def _replace_leader(self, replicas: ReplicaSet) -> None:
        """Elect a successor, and wake the old leader. It reads rows that are not durable, or outdated ones."""
        is_stale = self._rng.random() < 0.4
        if is_stale:
            replicas.fail_over(SPARE_DISKS[replicas.node])
        with self._calm():
            replicas.elect()
        self._pay_at_successor(failing=None if is_stale or self._rng.random() < 0.25 else replicas)
        with self._calm():
            for _ in range(4):
                self._wake(replicas)
                self._world.process_batch(self._bank)
                self._base.deliver_in_order("receive", "receive_response")
        if not is_stale and self._rng.random() < 0.7:
            self._fail_over(replicas)

    def _pay_at_successor(self, *, failing: ReplicaSet | None) -> None:
        """Connect the new leader, and give it payments. They end, stay in flight, or fail to commit."""
        world = self._world
        with self._calm():
            self._base.settle()
            if not world.callers.retry_unanswered() or self._rng.random() < 0.3:
                world.callers.request_from(self._bank)
            self._base.deliver_in_order("pay", "receive")
        if self._rng.random() < 0.85:
            with self._calm(failing=failing):
                self._base.deliver_as_batches()
                self._base.deliver_as_batches()

    @contextmanager
    def _calm(self, *, suspension_rate: float = 0, failing: ReplicaSet | None = None) -> Iterator[None]:
        """Have no random fault for a while, except suspensions and the commits of a ``failing`` node."""
        world = self._world
        usual = world.crash_rate, world.suspension_rate, world.write_failure_rate, world.stray_rate
        world.crash_rate = world.write_failure_rate = world.stray_rate = 0
        world.suspension_rate = suspension_rate
        for replicas in world.replicas.values():
            replicas.primary.fails_commits = replicas is failing
        yield
        world.crash_rate, world.suspension_rate, world.write_failure_rate, world.stray_rate = usual
        if failing:
            failing.primary.fails_commits = False
