"""The steps from which scripts are written. network.py lists the kinds of message."""

from collections.abc import Callable, Mapping
from itertools import count
from typing import Any, NamedTuple

from msgspec.structs import replace

from interbank.models import PaymentOrder
from nodes.core import consent
from nodes.core.models import BY_OPERATOR, THE_BANK, Consent, Kind, MandateTerms, Period, RequestTerms, Transaction
from nodes.core.payment_requests import approval_of
from nodes.core.validation import format_payment_id
from tests.simulation.simulator import node_faults
from tests.simulation.simulator.events import BaseEvents
from tests.simulation.simulator.gateway import Gateway
from tests.simulation.simulator.network import GATEWAY, NODES, Message
from tests.simulation.simulator.process import ALWAYS_SUSPENDS
from tests.simulation.simulator.randomness import FixedStreams
from tests.simulation.simulator.rules import as_requested
from tests.simulation.simulator.schedule import finish_and_check
from tests.simulation.simulator.world import World, make_readable

ALICE, BOB, CAROL = ("alice", "HDFC"), ("bob", "ICICI"), ("carol", "SBI")
"""Accounts with an opening balance of 300 minor units. If a bank has its own ledger, that bank is HDFC."""
STREAMS = {"has_streams": True}
"""The choice of real streams. By default, batches are bare messages that a script can lose, delay and repeat."""
_ROUNDS_MAX = 50


class Cluster(BaseEvents):
    """A world in which only the events of a script happen."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.world = world
        self._ids = count(100)
        self._meanwhile: list[Callable[[], object] | None] = []
        world.phase = self

    @property
    def gateway(self) -> Gateway:
        """The gateway's leader, which must be running."""
        assert self.world.gateway is not None
        return self.world.gateway

    @property
    def now_us(self) -> int:
        """The world's time."""
        return self.world.now_ms * 1000

    # -- transactions that have not been sent -----------------------------------

    def new_id(self) -> bytes:
        """Return an unused payment id."""
        return bytes([next(self._ids)]) * 16

    def payment(
        self, amount_minor: int = 10, payer: tuple[str, str] = ALICE, payee: tuple[str, str] = BOB, **fields: Any
    ) -> Transaction:
        """Return a payment. ``fields`` replace the fields of the `Transaction`."""
        return replace(Transaction(self.new_id(), *payer, *payee, amount_minor, "INR", ""), **fields)

    def authorization(self, amount_minor: int = 100, **fields: Any) -> Transaction:
        """Return an authorization from Alice to Bob that expires after 30 seconds."""
        return self.payment(amount_minor, kind=Kind.AUTHORIZATION, duration_s=30, **fields)

    def payment_request(self, **fields: Any) -> Transaction:
        """Return a request by Bob for 10 minor units that expires after 30 seconds."""
        return self.payment(
            10, BOB, BOB, kind=Kind.REQUEST, duration_s=30, request_terms=RequestTerms(b""), **fields
        )

    def approval(self, request: Transaction) -> Transaction:
        """Return Alice's approval of a committed request."""
        return as_requested(approval_of(request, self.new_id(), ALICE, self.now_us))

    def by_operator(self, kind: Kind, account: tuple[str, str] = ALICE, amount_minor: int = 0) -> Transaction:
        """Return an operator's order for an account."""
        bank = THE_BANK, account[1]
        payer, payee = (bank, account) if kind in (Kind.DEPOSIT, Kind.OPEN) else (account, bank)
        return self.payment(amount_minor, payer, payee, kind=kind, other_initiator=BY_OPERATOR, actor="eve")

    # -- the stages of a transaction --------------------------------------------

    def request(self, transaction: Transaction) -> Transaction:
        """Have the gateway receive a transaction, and return the transaction. Its prepares stay in transit."""
        self.world.callers.send(transaction)
        self.deliver_in_order("pay")
        return transaction

    def prepare(self, transaction: Transaction) -> Transaction:
        """Like `request`, and have the banks vote. The votes stay in transit."""
        self.request(transaction)
        self.deliver_in_order("receive")
        return transaction

    def decide(self, transaction: Transaction) -> Transaction:
        """Like `prepare`, and have the gateway decide. The decisions stay in transit."""
        self.prepare(transaction)
        self.deliver_in_order("receive_response")
        return transaction

    def complete(self, transaction: Transaction) -> None:
        """Take a transaction through all stages, whatever its outcome."""
        self.request(transaction)
        self.deliver_all()

    def commit(self, transaction: Transaction) -> Transaction:
        """Complete a transaction that must commit, and return it as the gateway has recorded it."""
        self.complete(transaction)
        decision = self.world.observer.decided[transaction.key]
        assert decision.is_committed, decision
        return decision.transaction

    def grant_mandate(self, ends_at_us: int = 0) -> Transaction:
        """Let Bob charge Alice 60 minor units at a time and 100 a day, and return the grant."""
        terms = MandateTerms(60, 100, Period.DAY, "UTC", ends_at_us)
        return self.commit(self.approval(self.commit(self.payment_request(mandate_terms=terms))))

    def forge(self, transaction: Transaction, *, has_consent: bool, ordered: Transaction | None = None) -> None:
        """Have a faulty gateway send HDFC a prepare, whose initiator may have ``ordered`` something else."""
        self.world.observer.forged_references.add(transaction.reference)
        order = Consent(transaction.initiator, consent.fingerprint(ordered or transaction), self.now_us)
        node_faults.send_prepare(self.world, "HDFC", transaction, order, has_consent=has_consent)
        self.deliver_in_order("receive")

    # -- messages ---------------------------------------------------------------

    def deliver_all(self) -> None:
        """Deliver and process messages until none is left. No time passes."""
        for _ in range(_ROUNDS_MAX):
            if not (self.world.network.in_transit or self.world.list_busy()):
                return
            self.deliver_as_batches()
        raise AssertionError("the messages never end")

    def intercept(self, kind: str, node: str = "") -> list[Message]:
        """Remove and return the messages of a kind, or only those from or to a node. There must be some."""
        network = self.world.network
        found = [message for message in network.in_transit if message.kind == kind and node in ("", *message[:2])]
        assert found, f"no {kind} is in transit"
        network.in_transit = [message for message in network.in_transit if message not in found]
        return found

    def enqueue(self, messages: list[Message]) -> None:
        """Deliver intercepted messages to their receivers' queues."""
        for message in messages:
            self.world.deliver(message)

    def deliver(self, messages: list[Message]) -> None:
        """Deliver intercepted messages, and have each receiver process them in one batch."""
        self.enqueue(messages)
        for node in NODES:
            if any(message.to == node for message in messages):
                self.world.process_batch(node)

    # -- nodes ------------------------------------------------------------------

    def operate(self, action: Callable[[Gateway], None]) -> None:
        """Have the gateway run one of its own tasks, such as `Gateway.close_window`."""
        action(self.gateway)
        self.world.process_batch(GATEWAY)

    def suspend(self, node: str, where: str) -> None:
        """Run a node's next step up to a call of its store, such as "before commit"."""
        process = self.world.process(node)
        assert process is not None
        self.world.suspension_rate, process.waits_at = ALWAYS_SUSPENDS, ""
        while process.waits_at != where:
            assert process.has_work, f"the step never waits {where}"
            self.world.run(process)
        self.world.suspension_rate = 0

    def take_over(self, node: str) -> Any:
        """Have the follower take the lease and connect. Return the deposed leader, which has not noticed."""
        self.world.replicas[node].elect()
        self.settle()
        [deposed] = self.world.list_deposed(node)
        return deposed

    def wake(self, deposed: Any, messages: list[Message]) -> None:
        """Have a deposed leader process its queue and these messages, which must end its term."""
        for message in messages:
            getattr(deposed, message.kind)(message)
        self.world.run(deposed)
        while deposed.step:
            self.world.run(deposed)
        assert not self.world.list_deposed(deposed.name), "the fence ends the term"

    def inquire(self, bank: str) -> None:
        """Have a bank inquire about its holds. The inquiry stays in transit."""
        process = self.world.banks[bank]
        assert process is not None
        process.ask()

    # -- shells -----------------------------------------------------------------

    def save(self, payment: Transaction) -> Transaction:
        """Save a payment in its payer's outbox, and return the payment."""
        accounts = f"{payment.payer}@{payment.payer_bank}", f"{payment.payee}@{payment.payee_bank}"
        request = PaymentOrder(format_payment_id(payment.payment_id), *accounts, payment.amount_minor, "INR")
        self.world.shells[payment.payer].save(request)
        return payment

    def send_outbox(self, *meanwhile: Callable[[], object] | None) -> None:
        """Have Alice's shell send its outbox. One event happens each time it waits, and then it gives up.

        An event of None makes the shell give up once: on its current call, or else on its current payment.
        """
        self._meanwhile = [*meanwhile]
        self.world.shells["alice"].deliver()

    def step(self) -> None:
        """Let the next event of `send_outbox` happen."""
        if event := self._meanwhile.pop(0):
            event()

    def is_over(self) -> bool:
        """Return whether the shell gives up now."""
        if self._meanwhile[:1] == [None]:
            self._meanwhile.pop(0)
            return True
        return not self._meanwhile


class Script(NamedTuple):
    """A scenario, the names of the mutants that it catches, and the settings of its world."""

    play: Callable[[Cluster], None]
    mutants: tuple[str, ...]
    choices: Mapping[str, object]
    features: Mapping[str, bool]

    def run(self, log: list[str] | None = None) -> set[str]:
        """Play the scenario in a connected cluster, and check all invariants. Raises `Violation`.

        Each event is appended to ``log``. Returns the rows of the state tables that were reached.
        """
        world = World(FixedStreams(self.choices), log, is_observed=True, **self.features)
        try:
            cluster = Cluster(world)
            cluster.settle()
            cluster.deliver_all()
            self.play(cluster)
            world.stop_faults()
            finish_and_check(world)
        finally:
            world.end()
        return {*world.coverage}

    def find_violation(self, log: list[str] | None = None) -> str:
        """Like `run`, but return the error as `Result.violation` does, or an empty string."""
        try:
            self.run(log)
        except Exception as error:  # any exception from the real code is a finding
            return make_readable(f"{type(error).__name__}: {error}")
        return ""


def catches(
    mutant: str, *more: str, choices: Mapping[str, object] | None = None, **features: bool
) -> Callable[[Callable[[Cluster], None]], Script]:
    """Make a function a `Script`. ``choices`` are passed to `FixedStreams`, and ``features`` to `World`."""
    return lambda play: Script(play, (mutant, *more), choices or {}, features)
