"""One schedule: a safety phase full of faults, then a liveness phase in which everything must finish.

Each schedule picks a profile, and its own rate for each event (swarm testing). That also finds bugs that show
only when an event hardly ever happens, or happens all the time.

Most events are single faults. A *scenario* chains several, where chance alone would need thousands of
schedules. Each of its steps can fail like any other event, and it checks nothing itself.

Source: Groce et al., Swarm Testing (ISSTA 2012).
"""

import gc
import signal
import time
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from tests.simulation.simulator.checkout import CheckoutEvents
from tests.simulation.simulator.checkout_rules import list_open_requests, list_unterminated
from tests.simulation.simulator.events import BaseEvents, Event
from tests.simulation.simulator.groups import GroupEvents
from tests.simulation.simulator.invariants import check_liveness, check_safety
from tests.simulation.simulator.kinds import KindEvents
from tests.simulation.simulator.network import BANKS, GATEWAY, USERS
from tests.simulation.simulator.node_faults import NodeFaults
from tests.simulation.simulator.oracle import Violation, require
from tests.simulation.simulator.own_ledger_faults import (
    OwnLedgerFaults,
    check_ledgers,
    correct_stopped_banks,
    list_unfinished,
)
from tests.simulation.simulator.randomness import RandomStreams
from tests.simulation.simulator.recovery_faults import RecoveryFaults
from tests.simulation.simulator.replica_faults import ReplicaFaults
from tests.simulation.simulator.rules import list_open
from tests.simulation.simulator.shell_faults import ShellFaults
from tests.simulation.simulator.store_checks import check_stores
from tests.simulation.simulator.stream_faults import StreamFaults
from tests.simulation.simulator.world import World, make_readable

OWN_LEDGER_SEEDS = 9_000_000
"""From this seed on, one or more banks have their own ledger."""
RECOVERY_SEEDS = 10_000_000
"""From this seed on, a bank loses its database and banks lie. Only some of these schedules have an own ledger."""
CEILING_SEEDS = 20_000_000
"""From this seed on, the ranges of seeds above repeat, and every bank has a ceiling."""
GROUP_SEEDS = 40_000_000
"""From this seed on, all ranges of seeds above repeat, with payment groups."""
_RECOVERED_OWN_LEDGER_EVERY = 7
PLAIN_EVERY = 3
"""One schedule in this many has only payments, which is the fastest way to a bug of two-phase commit."""
_OPENS_EVERY = 13
"""One mixed schedule in this many opens accounts."""
_CHECKOUT_EVERY = 5
"""One mixed schedule in this many has payment requests and mandates."""
_WRONG_CLOCKS_EVERY = 17
"""In one schedule of this many, clocks jump."""
_COPIED_EVERY = 8
"""One schedule in this many checks and copies the disks in the middle of the safety phase."""
_REPLICATED_EVERY = 4
"""One in this many has replicas. It is never a copied one: the copy could have rows that are taken back."""


class Result(NamedTuple):
    """The outcome of a schedule. ``digest``, if observed, is the same for the same seed and the same code."""

    seed: int
    events: int
    digest: str
    violation: str
    reached: Counter[str]
    noticed: int
    """How many stale copies of disks were detected, of those that any node could know about."""
    snapshots: int
    """How many snapshots were taken and checked."""
    cpu_s: float


def has_checkout(seed: int) -> bool:
    """Return whether the schedule of a seed has payment requests and mandates."""
    return seed % PLAIN_EVERY > 0 and seed % _CHECKOUT_EVERY == 0


def run_schedule(seed: int, log: list[str] | None = None, *, is_observed: bool = False) -> Result:
    """Run one schedule, and return its result. Each event is appended to ``log``.

    If ``is_observed``, the result has the hash of all events and the number of times that each row of the state
    tables was reached, which takes a sixth of the time.
    """
    started_s = time.process_time()
    is_mixed = seed % PLAIN_EVERY > 0
    number = seed if is_mixed else seed // PLAIN_EVERY
    is_replicated = number % _REPLICATED_EVERY == 2
    has_recoveries = seed % CEILING_SEEDS >= RECOVERY_SEEDS
    has_own_ledgers = (
        seed % _RECOVERED_OWN_LEDGER_EVERY == 0 if has_recoveries else seed % CEILING_SEEDS >= OWN_LEDGER_SEEDS
    )
    has_opens = is_mixed and not has_own_ledgers and number % _OPENS_EVERY == 12
    world = World(
        RandomStreams(seed),
        log,
        is_observed=is_observed,
        is_replicated=is_replicated,
        is_mixed=is_mixed,
        has_opens=has_opens,
        has_checkout=has_checkout(seed),
        has_own_ledgers=has_own_ledgers,
        has_wrong_clocks=seed % _WRONG_CLOCKS_EVERY == 16 and not has_recoveries,
        has_recoveries=has_recoveries,
        has_ceilings=seed % GROUP_SEEDS >= CEILING_SEEDS,
        has_groups=seed >= GROUP_SEEDS,
    )
    violation, noticed = "", 0
    world.is_copied = number % _COPIED_EVERY == 0 and not (has_own_ledgers or has_recoveries)
    try:
        SafetyPhase(world).run()
        noticed = finish_and_check(world)
    except Exception as error:  # any exception from the real code is a finding
        violation = make_readable(f"{type(error).__name__}: {error}")
    finally:
        world.end()
    return Result(
        seed,
        world.events,
        world.digest.hexdigest(),
        violation,
        world.coverage,
        noticed,
        world.observer.snapshots.taken,
        time.process_time() - started_s,
    )


def finish_and_check(world: World) -> int:
    """After the faults, let everything finish, and check all invariants. Raises `Violation`.

    Returns the number of stale copies of disks that were detected.
    """
    check_safety(world)
    LivenessPhase(world).run()
    check_liveness(world)
    check_ledgers(world)
    world.coverage.count_outcomes(world.observer.decided.values())
    return check_stores(world)


def tune_garbage_collector() -> None:
    """Collect seldom, as nodes do, and never visit the imported modules."""
    gc.freeze()
    gc.set_threshold(20_000, 10, 10)


def prepare_worker() -> None:
    """Set up a process of ``--jobs``. A terminal sends Ctrl-C to all processes, and the parent ends the others."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    tune_garbage_collector()


class Profile(NamedTuple):
    """The shape of a safety phase: its steps, the weights of node and shell faults, and the number of shells."""

    steps: int
    nodes: float
    shells: float
    users: int


_PROFILES = (
    *[Profile(steps=40, nodes=1, shells=0, users=0)] * 14,
    *[Profile(steps=50, nodes=0.1, shells=6, users=1)] * 6,
    Profile(steps=100, nodes=1, shells=1.5, users=3),
    Profile(steps=200, nodes=1, shells=0.7, users=3),
)
"""Most schedules are short and focused, because a rare bug needs several faults to hit the same payment."""
_REPLICATED_PROFILES = (
    *[Profile(steps=25, nodes=0.5, shells=0, users=0)] * 16,
    *[Profile(steps=40, nodes=0.1, shells=4, users=1)] * 3,
    Profile(steps=100, nodes=1, shells=1.5, users=3),
)
"""These have fewer steps, because more of them are long scenarios."""
_MIXED_PROFILES = (
    *[Profile(steps=16, nodes=0.5, shells=0, users=0)] * 18,
    Profile(steps=30, nodes=0.1, shells=3, users=1),
    Profile(steps=80, nodes=0.7, shells=0.3, users=3),
)
"""So do these: most of their requests take a transaction through several stages."""
_OWN_LEDGER_PROFILES = (
    *[Profile(steps=25, nodes=0.5, shells=0, users=0)] * 6,
    Profile(steps=80, nodes=0.5, shells=0, users=0),
)
_RECOVERY_PROFILES = (
    *[Profile(steps=14, nodes=0.5, shells=0, users=0)] * 15,
    Profile(steps=60, nodes=0.5, shells=0, users=0),
)


class SafetyPhase:
    """The phase in which anything may fail and no invariant may break. Without a ``profile``, it picks one."""

    def __init__(self, world: World, profile: Profile | None = None) -> None:
        self._world = world
        rngs = world.rngs
        profiles = _MIXED_PROFILES if world.is_mixed else _REPLICATED_PROFILES if world.replicas else _PROFILES
        profiles = _OWN_LEDGER_PROFILES if world.institutions else profiles
        profiles = _RECOVERY_PROFILES if world.has_recoveries else profiles
        profile = self._profile = profile or rngs["profile"].choice(profiles)
        world.network.loss_rate = rngs["loss_rate"].choice([0, 0.02, 0.2])
        world.network.duplication_rate = rngs["duplication_rate"].choice([0, 0.05, 0.2, 0.5])
        world.network.reordering = rngs["reordering"].choice([1, 1, 3])
        world.crash_rate = rngs["crash_rate"].choice([0, 0.01, 0.05])
        world.suspension_rate = rngs["suspension_rate"].choice([0, 0.1, 0.5])
        world.phase = self
        base = self._base = BaseEvents(world)
        nodes, shells = (
            NodeFaults(world, base),
            ShellFaults(world, base, USERS[: profile.users], self._schedule_next),
        )
        kinds = (CheckoutEvents if world.has_checkout else KindEvents)(world, base) if world.is_mixed else None
        self._recovery = RecoveryFaults(world, base) if world.has_recoveries else None
        tables = (
            (1, base.weighted_events()),
            (profile.nodes, nodes.weighted_events()),
            (profile.nodes * world.has_streams, nodes.snapshot_events()),
            (profile.shells, shells.weighted_events()),
            (1, ReplicaFaults(world, base).weighted_events() if world.replicas else []),
            (1, kinds.weighted_events() if kinds else []),
            (world.has_streams, StreamFaults(world, base).weighted_events()),
            (1, OwnLedgerFaults(world, base).weighted_events() if world.institutions else []),
            (world.clocks.has_faults, nodes.clock_events()),
            (1 + world.is_mixed, self._recovery.weighted_events() if self._recovery else []),
            (world.has_groups, GroupEvents(world, base).weighted_events()),
        )
        weighted = [
            (event, share * weight * rngs[f"weights of table {number}"].choice(factors))
            for number, (share, weighted_events) in enumerate(tables)
            if share
            for weight, factors, event in weighted_events
        ]
        self._first = shells.save_some if profile.users else kinds.begin if kinds else world.callers.request
        self._upcoming = rngs["order of events"].choices(*zip(*weighted, strict=True), k=profile.steps)

    def run(self) -> None:
        """Run all events. The phase starts with a payment, usually with all banks connected."""
        world = self._world
        assert world.gateway is not None
        is_connected = world.rngs["first connections"].random() < 0.8
        for bank in BANKS:
            if is_connected:
                world.gateway.connect(bank, in_doubt=[])
            else:
                world.open_stream(bank)
        if is_connected and world.has_streams:
            self._base.deliver_in_order("open", "receive_opening")
        self._first()
        while self._upcoming:
            self.step()
        world.stop_faults()
        if self._recovery:
            self._recovery.recover()

    def _schedule_next(self, *events: Event) -> None:
        """Replace the next events by these."""
        self._upcoming[-len(events) :] = reversed(events)

    # -- the interface for those that wait (`Phase`) -----------------------------

    def step(self) -> None:
        """Let the next event happen."""
        if not self._upcoming:
            return
        # Remove it first: the event may be a call, within which the schedule goes on.
        event = self._upcoming.pop()
        if self._world.is_copied and len(self._upcoming) == self._profile.steps // 2:
            # More checks would find little else: an error on a disk usually stays until the end.
            check_safety(self._world)
            self._world.copy_disks()
        event()

    def is_over(self) -> bool:
        """Return whether nothing more will happen."""
        return not self._upcoming


_STEPS = 3000
_PAUSE_MS = 10_000
"""A rejected shell retries after each pause, for the five minutes in which an earlier call may still arrive."""


class LivenessPhase:
    """Stops all faults, starts the nodes that are down, and goes on until nothing is left to do."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._steps_left = _STEPS
        world.phase = self
        world.faults_end_ms = world.now_ms
        world.trace("faults stop")
        world.network.heal()
        world.clocks.correct()
        world.paused.clear()
        world.suspended.clear()
        for institution in world.institutions.values():
            institution.heal()

    def run(self) -> None:
        """Run until every client has an answer and nothing is in doubt. Raises `Violation` after too long."""
        world = self._world
        self._process_queues()
        self._reconnect()
        if world.institutions:
            # Each such node ends its backoff, and reads the ledger's list after the last restore.
            world.faults_end_ms = world.now_ms = world.now_ms + 1000
            world.tick()
        while True:
            for shell in world.shells.values():
                shell.deliver()
            is_waiting = world.callers.retry_unanswered() | self._expire()
            while self._is_busy():
                self.step()
            is_waiting |= bool(list_unfinished(world))
            if not is_waiting and not any(bank and bank.ledger.holds for bank in world.banks.values()):
                if not (requests := list_open_requests(world.observer.list_committed())):
                    self._take_last_snapshot()
                    return
                world.now_ms = max(world.now_ms, *(each.expires_at_us // 1000 for each in requests))
            self.step()

    def _expire(self) -> bool:
        """Have the gateway order the expiries and terminations that are due, and return whether there are any."""
        world = self._world
        committed = world.observer.list_committed()
        unended = *list_open(committed), *list_open_requests(committed), *list_unterminated(committed)
        is_due = any(each.expires_at_us <= world.now_ms * 1000 for each in unended)
        if is_due and world.gateway:
            world.gateway.expire()
        return is_due

    def _reconnect(self) -> None:
        """Start the nodes that are down, and open the streams that are gone or may have lost a prepare or vote.

        If the disks were copied, open all streams, which repeats the divergence check.
        """
        world, gateway = self._world, self._world.gateway
        opens_all = gateway is not None and (world.is_copied or bool(gateway.coordinator.in_flight))
        for bank in BANKS:
            if world.process(bank) is None:
                world.start(bank)
            elif gateway is not None and (opens_all or not gateway.connections[bank].is_connected):
                world.open_stream(bank)
        if gateway is None:
            world.start(GATEWAY)

    def _take_last_snapshot(self) -> None:
        gateway = self._world.gateway
        if gateway is None or not self._world.has_streams:
            return
        flushing = [bank for bank, connection in gateway.connections.items() if connection.flushes]
        require(not flushing, "I23 every flush ends", flushing)
        if gateway.is_snapshotting:
            pending = gateway.barrier.pending_banks
            require(not pending, "I23 a barrier is answered unless its stream breaks", pending)
        snapshots = self._world.observer.snapshots
        taken = snapshots.taken
        gateway.start_snapshot(retain_state=True)
        self._world.process_batch(GATEWAY)
        while self._is_busy():
            self.step()
        require(
            snapshots.taken > taken, "I10 a snapshot succeeds when nothing fails", gateway.barrier.pending_banks
        )

    def step(self) -> None:
        """Deliver and process everything in transit. If there is nothing, let time pass and banks inquire."""
        world = self._world
        self._steps_left -= 1
        if not self._steps_left:
            raise Violation(f"I10 everything finishes: not within {_STEPS} steps, {self._waiting()}")
        if self._is_busy():
            for message in world.network.take_all():
                world.deliver(message)
            self._process_queues()
            return
        correct_stopped_banks(world)
        for bank in world.banks.values():
            if bank is not None:
                bank.ask()
        world.now_ms += _PAUSE_MS
        world.process_batch(GATEWAY)
        world.tick()

    def _is_busy(self) -> bool:
        return bool(self._world.network.in_transit or self._world.list_busy())

    def _process_queues(self) -> None:
        for node in self._world.list_busy():
            self._world.process_batch(node)

    def _waiting(self) -> dict[str, Sequence[object]]:
        """Return what each party is still waiting for."""
        world, committed = self._world, self._world.observer.list_committed()
        return {
            "callers": world.callers.list_waiting(),
            "shells": [user for user, shell in world.shells.items() if shell.is_delivering],
            "own ledgers": list_unfinished(world),
            "requests": list_open_requests(committed),
            "revocations": list_unterminated(committed),
            "banks": [(name, *key) for name, bank in world.banks.items() if bank for key in bank.ledger.holds],
        }

    def is_over(self) -> bool:
        """Return False: in this phase every client waits until it has an answer."""
        return False
