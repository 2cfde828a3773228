"""The events of schedules in which a bank loses its database and banks lie, and the end of such a schedule."""

from functools import partial

from interbank.deadlines import deadlines
from nodes.core.models import Transaction
from nodes.core.settlement import Clearing
from nodes.gateway.banks.readmission import LedgerSummary
from tests.simulation.simulator.bank_host import EMPTY, BankHost
from tests.simulation.simulator.claims import LIES, claim_falsely
from tests.simulation.simulator.events import ALWAYS, SOMETIMES, BaseEvents, WeightedEvent
from tests.simulation.simulator.gateway import TIMEOUT_MS
from tests.simulation.simulator.kinds import STAGES
from tests.simulation.simulator.network import BANKS, GATEWAY, RECOVERING
from tests.simulation.simulator.oracle import require
from tests.simulation.simulator.world import World

OTHERS = tuple(bank for bank in BANKS if bank != RECOVERING)
ALL_READS = 200
"""More reads than any rebuild needs."""


class RecoveryFaults:
    """The events of one world. The operator may take the steps of a recovery in any order, with any copy."""

    def __init__(self, world: World, base: BaseEvents) -> None:
        self.host = BankHost(world)
        self._world = world
        self._rng = world.rngs["recovery faults"]
        self._base = base

    def weighted_events(self) -> list[WeightedEvent]:
        """Return what may happen, and how often."""
        host = self.host
        return [
            (14, ALWAYS, self._pay),
            (8, ALWAYS, self._lose_among_payments),
            (25, ALWAYS, self._take_next_step),
            (2, SOMETIMES, self._replace_database),
            (2, SOMETIMES, host.kill_rebuild),
            (3, SOMETIMES, host.register),
            (3, SOMETIMES, host.readmit),
            (3, SOMETIMES, lambda: host.register_former(self._choose_copy())),
            (3, SOMETIMES, lambda: self._base.restart(GATEWAY)),
            (3, SOMETIMES, self._lie),
            (3, SOMETIMES, self._time_out_snapshot),
        ]

    def recover(self) -> None:
        """Without further faults, the other banks must pay during a recovery, and that recovery must succeed."""
        world, host = self._world, self.host
        if not host.is_detached:
            return
        host.kill_rebuild()
        world.network.heal()
        world.paused.clear()
        world.suspended.clear()
        self._drain()
        world.advance_clock(TIMEOUT_MS + int(deadlines.startup_grace_s * 1000))
        self._drain()
        if not host.is_detached:
            return
        host.start_rebuild(self._choose_copy())
        payment = Transaction(world.callers.new_id(), "alice", OTHERS[0], "bob", OTHERS[1], 1, "INR", "")
        world.callers.submit(payment)
        self._drain()
        require(payment.key in world.observer.decided, "I35 the other banks pay during a recovery", payment)
        host.continue_rebuild(ALL_READS)
        host.readmit()
        self.connect()
        require(not host.is_detached, "I34 a rebuilt ledger is readmitted when nothing fails", host.refusal)

    def connect(self) -> None:
        """Let the gateway process its queue and run a handshake, and start the bank if it passes."""
        self._world.process_batch(GATEWAY)
        self.host.register()
        for _ in range(2):
            self._world.process_batch(GATEWAY)
        self._base.settle()

    def _drain(self) -> None:
        """Connect the nodes, some of which may first have to notice a fault, and deliver everything."""
        for _ in range(3):
            self._base.settle()
            while self._world.network.in_transit or self._world.list_busy():
                self._base.deliver_as_batches()

    def _choose_copy(self) -> bytes:
        return self._rng.choice([EMPTY, *self.host.copies[-3:], *self.host.copies[:1]])

    def _pay(self) -> None:
        """Take a payment through some of its stages, perhaps without one bank. A backup may precede each stage."""
        rng = self._rng
        self._world.callers.request_from(rng.choice(OTHERS if self.host.is_detached else (RECOVERING, *BANKS)))
        late = rng.choice(("", "", *OTHERS))
        for stage in STAGES[: rng.choice((2, 3, 3, 4, 4))]:
            if rng.random() < 0.2:
                self.host.back_up()
            self._base.deliver_in_order(stage, except_to=late)

    def _replace_database(self) -> None:
        self.host.kill_rebuild()
        self.host.replace_database(self._choose_copy())

    def _lose_among_payments(self) -> None:
        if not self.host.is_detached:
            self._world.trace("scenario: lose database among payments")
            self._base.settle()
            for _ in range(self._rng.choice((1, 2, 3))):
                self._pay()
            self._replace_database()
            if self._rng.random() < 0.5:
                self.connect()

    def _take_next_step(self) -> None:
        host, rng = self.host, self._rng
        if not host.is_detached:
            return
        if host.rebuild is None:
            host.start_rebuild(self._choose_copy())
        if rng.random() < 0.7:
            self._world.advance_clock(TIMEOUT_MS)
            host.continue_rebuild(rng.choice((rng.randrange(12), 25, 25)))
        host.continue_rebuild(1)
        if host.rebuild is not None:
            return
        if rng.random() < 0.3:
            host.readmit(partial(falsify, rng.choice(("", *OTHERS)), rng.choice((-1, 1))))
        if rng.random() < 0.3:
            self._base.deliver_in_order("receive", "receive_response")
        if rng.random() < 0.8:
            host.readmit()
        self.connect()

    def _lie(self) -> None:
        for bank in self._rng.sample(BANKS[1:], self._rng.choice((1, 2))):  # The first bank stays honest.
            claim_falsely(self._world, bank, self._rng.choice(LIES))

    def _time_out_snapshot(self) -> None:
        if gateway := self._world.gateway:
            gateway.start_snapshot(retain_state=True)
            self._world.process_batch(GATEWAY)
            self._base.deliver_in_order("receive", "receive_response", except_to=self._rng.choice(BANKS))
            if gateway is self._world.gateway:
                gateway.time_out_snapshot()


def falsify(creditor: str, error_minor: int, ledger: LedgerSummary) -> LedgerSummary:
    """Change what a ledger owes ``creditor`` or, if that is empty, what it has paid in."""
    paid_in, due_to = ledger.clearing.get("INR", Clearing(0, {}))
    if creditor:
        due_to = {**due_to, creditor: due_to.get(creditor, 0) + error_minor}
    return ledger._replace(clearing={"INR": Clearing(paid_in + error_minor * (not creditor), due_to)})
