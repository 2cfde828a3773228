"""Observes what every process does and sends, and runs the checks that are cheap enough for every step.

It also keeps the evidence that invariants.py compares with the disks.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from interbank.errors import NotStarted, PermissionDenied, TlsError, Unauthenticated
from interbank.models import PaymentOrder, PaymentView
from interbank.outbox import EXPIRES_AFTER_S, OutboxItem, OutboxState
from nodes.bank import batch as bank_batch
from nodes.core.coordinator import BankUnknown, Decided
from nodes.core.history.hash_chain import ChainHead
from nodes.core.idempotency import IdempotencyConflict
from nodes.core.ledger import Account, Entry, Hold
from nodes.core.models import AttemptKey, Decision, IdempotencyKey, Outcome, Reason, Transaction
from nodes.core.settlement import Window
from nodes.core.validation import format_payment_id, parse_payment
from nodes.gateway import batch as gateway_batch
from nodes.storage.sqlite.bank import SqliteBankStore
from nodes.storage.sqlite.gateway import SqliteGatewayStore
from tests.simulation.simulator.bank import Bank, Stream
from tests.simulation.simulator.bank_checks import BankBatchChecks
from tests.simulation.simulator.gateway import Call, Gateway, StateBefore
from tests.simulation.simulator.gateway_checks import GatewayBatchChecks
from tests.simulation.simulator.network import GATEWAY, USERS
from tests.simulation.simulator.oracle import (
    SavedPayment,
    Violation,
    read_accounts,
    read_checkpoints,
    read_decisions,
    read_head,
    read_holds,
    read_journal,
    read_outbox,
    require,
)
from tests.simulation.simulator.own_ledger_checks import OwnLedgerBatchChecks
from tests.simulation.simulator.process import finish
from tests.simulation.simulator.snapshot_checks import SnapshotChecks
from tests.simulation.simulator.told_checks import ToldChecks
lazy from tests.simulation.simulator.world import World


class Observer:
    """What was observed so far."""

    def __init__(self, world: World) -> None:
        self.requested: dict[Transaction, None] = {}
        """All requested payments, in order."""
        self.started: set[IdempotencyKey] = set()
        """Payments whose prepares the running gateway has sent, or that wait there for another follow-on."""
        self.voted_at_us: dict[tuple[str, AttemptKey], int] = {}
        """When each bank's first vote reached the gateway, unless the transaction was ``vetoed`` by then."""
        self.vetoed: set[AttemptKey] = set()
        self.held_at_us: dict[tuple[str, AttemptKey], int] = {}
        """When each hold was placed."""
        self.checked_entries: dict[str, int] = {}
        """The length of each bank's journal when it last responded."""
        self.decided: dict[IdempotencyKey, Decision] = {}
        """All durable decisions, recorded in the batch that made them."""
        self.reported_decisions: set[tuple[Transaction, Decision]] = set()
        """The payment that a client asked for, and the decision that it received."""
        self.reported_rejections: set[Transaction] = set()
        """Payments whose clients received a permanent rejection."""
        self.yes: set[tuple[str, AttemptKey]] = set()
        """Yes votes that left a bank."""
        self.no: dict[tuple[str, AttemptKey], Reason] = {}
        """The reason of each no vote."""
        self.aborted: set[tuple[str, AttemptKey]] = set()
        """Transactions that a bank knows are aborted."""
        self.unauthorized: set[AttemptKey] = set()
        """Transactions that a bank was asked for although no payer ordered them."""
        self.forged_references: set[IdempotencyKey | None] = set()
        """Transactions of which a bank was sent a follow-on that the coordinator does not know."""
        self.windows: list[Window] = []
        """The windows that an operator has seen closed."""
        self.last_checkpoint: dict[tuple[str, str], tuple[int, bytes]] = {}
        """By (peer, node): the newest checkpoint (number, hash) that the peer has of the node's chain."""
        self.snapshots = SnapshotChecks(world)
        self.told = ToldChecks(world)
        self.saved_payments: list[Transaction] = []
        """Payments that a shell has confirmed as saved."""
        self.cancelled: set[tuple[str, str]] = set()
        """By (user, id), payments that their user has tried to cancel."""
        self.ended: dict[tuple[str, str], int] = {}
        """By (user, id), the final state of saved payments when last checked."""
        self.journals: dict[str, list[Entry]] = {}
        """Each bank's journal when last checked."""
        self.inherited_entries: dict[str, int] = {}
        """The length of a bank's journal when its database was last replaced."""
        self._sent: set[Transaction] = set()
        """Payments that shells have sent, if anything may have come of it."""
        self._sent_last: dict[str, Transaction] = {}
        self._world = world

    def list_committed(self) -> list[Transaction]:
        """Return the transactions that are known to have committed."""
        return [each.transaction for each in self.decided.values() if each.is_committed]

    # -- nodes ------------------------------------------------------------------

    def gateway_started(self, gateway: Gateway) -> None:
        """Check what the gateway finds on its disk, which may include a decision committed just before a crash."""
        self._check_startup(GATEWAY, gateway.store)
        self.started.clear()
        for decision in finish(gateway.store.read_decisions(0, gateway.coordinator.last_sequence)):
            known = self.decided.setdefault(decision.transaction.key, decision)
            require(known == decision, "I3 a decision never changes", (known, decision))

    def bank_started(self, bank: Bank) -> None:
        """Check what a bank knows when it starts."""
        self._check_startup(bank.name, bank.store)
        disk = self._world.disks[bank.name]
        kept, known = read_holds(disk), [*bank.ledger.holds.values()]
        require({*kept} == {*known}, f"I4 {bank.name} restarts with all its holds", (kept, known))
        # It may have crashed after a commit and before the responses.
        for hold in known:
            self.held_at_us.setdefault((bank.name, hold.attempt), hold.at_us)
        for entry in read_journal(disk, after=self.checked_entries.get(bank.name, 0)):
            if entry.reason:
                self.no.setdefault((bank.name, entry.attempt), entry.reason)
            elif entry.outcome == Outcome.DECLINED:
                self.aborted.add((bank.name, entry.attempt))
        since = [hold.at_us for hold in known]
        require(since == sorted(since), f"I11 {bank.name} inquires about its oldest holds first", since)

    def database_replaced(self, bank: str) -> None:
        """Forget the votes and aborts that were lost with a bank's database. I34 has checked what must remain."""
        journal, holds = read_journal(self._world.disks[bank]), read_holds(self._world.disks[bank])
        self.yes = {vote for vote in self.yes if vote[0] != bank} | {(bank, hold.attempt) for hold in holds}
        self.no = {vote: reason for vote, reason in self.no.items() if vote[0] != bank}
        self.aborted = {abort for abort in self.aborted if abort[0] != bank}
        self.held_at_us = {hold: at_us for hold, at_us in self.held_at_us.items() if hold[0] != bank}
        self.held_at_us |= {(bank, entry.attempt): entry.held_at_us for entry in journal}
        self.journals[bank], self.inherited_entries[bank], self.checked_entries[bank] = journal, len(journal), 0

    def _check_startup(self, node: str, store: SqliteGatewayStore | SqliteBankStore) -> None:
        altered = finish(store.check_tampering())
        require(not altered, f"I9 {node} passes its tamper check at startup", altered)
        # After a start it only knows what is on its disk about other chains.
        self.last_checkpoint = {
            pair: checkpoint for pair, checkpoint in self.last_checkpoint.items() if pair[0] != node
        }
        self.last_checkpoint |= {
            (node, other): checkpoint for other, checkpoint in read_checkpoints(self._world.disks[node]).items()
        }

    def gateway_processed(
        self,
        gateway: Gateway,
        before: StateBefore,
        events: list[gateway_batch.Event],
        result: gateway_batch.BatchResult,
    ) -> None:
        """Check what the gateway has decided and is about to send."""
        if gateway.is_deposed:
            self.told.check_deposed_gateway(gateway, result)
        else:
            GatewayBatchChecks(gateway, before, events, result, self._world).check()

    def bank_processed(
        self,
        bank: Bank,
        held: Mapping[IdempotencyKey, Hold],
        events: list[bank_batch.Received | bank_batch.StreamOpened],
        answers: list[bank_batch.Response],
        now_us: int,
    ) -> None:
        """Check what a bank has done and is about to send. ``held`` has its holds from before the batch."""
        if bank.is_deposed:
            for response in answers:
                self.told.check_deposed_bank(bank, response)
            return
        for event in events:
            if isinstance(event, bank_batch.Received) and event.head:
                self.head_received(bank.name, GATEWAY, event.head)
        for response in answers:
            if response.snapshot is not None and isinstance(response.stream, Stream):
                self.snapshots.answer(bank.name, response.stream.epoch, response.snapshot)
                is_known = response.snapshot.in_doubt == len(bank.ledger.holds)
                require(is_known, f"I13 {bank.name} reports its number of holds at a snapshot", response.snapshot)
        checks = OwnLedgerBatchChecks if bank.name in self._world.institutions else BankBatchChecks
        checks(bank, held, events, answers, now_us, self._world).check()

    def head_received(self, peer: str, node: str, head: ChainHead) -> None:
        """Record a chain head that a node has received."""
        self.last_checkpoint[peer, node] = head.number, head.hash

    def handshake_completed(self, difference: str) -> None:
        """Check that the handshake finds no divergence, since no disk was lost or replaced."""
        require(not difference, "I9 the gateway and the banks never diverge", difference)

    # -- readers ----------------------------------------------------------------

    def choose_requested(self) -> Transaction | None:
        """Return one of the payments that were requested last, if there is any."""
        payments = [each for each in self.requested if each.banks]  # No lookup shows the other kinds.
        return self._world.rngs["lookups"].choice(payments[-3:]) if payments else None

    def gateway_read(self, gateway: Gateway, key: IdempotencyKey, found: PaymentView | None) -> None:
        """Check what a reader of the gateway sees: the chain head, and what it has ``found`` under a key."""
        disk = self._world.disks[GATEWAY]
        stored = next((each.outcome for each in read_decisions(disk) if each.transaction.key == key), None)
        expected = stored or (Outcome.PENDING if key in self.started else None)
        is_right = (found and found.outcome) == (expected and expected.name.lower())
        require(is_right, "I17 a lookup finds what is in flight or durably decided", (key, found, expected))
        head = gateway.state.chain.head
        require(head == read_head(disk), "I17 a reader of the gateway sees a durable chain head", head)

    def bank_read(self, bank: Bank, loaded: list[Account]) -> None:
        """Check what a reader of a bank sees: the accounts, ``loaded`` or cached, the holds and the chain head."""
        disk, ledger, claim = self._world.disks[bank.name], bank.ledger, f"I17 a reader of {bank.name} sees"
        stored = read_accounts(disk)
        require({account.name for account in loaded} == {*USERS} & stored.keys(), f"{claim} every account", loaded)
        wrong = [
            account for account in (*loaded, *ledger.accounts.values()) if account != stored.get(account.name)
        ]
        require(not wrong, f"{claim} durable balances", wrong)
        require({*ledger.holds.values()} == {*read_holds(disk)}, f"{claim} durable holds", ledger.holds)
        head = bank.state.chain.head
        require(head == read_head(disk, bank.name), f"{claim} a durable chain head", head)

    # -- clients ----------------------------------------------------------------

    def client_received(self, call: Call, answer: Any) -> None:
        """Record an answer that a client receives."""
        if isinstance(answer, Decided):
            self.reported_decisions.add((call.transaction, answer.decision))
        elif isinstance(answer, IdempotencyConflict | BankUnknown | PermissionDenied):
            self.reported_rejections.add(call.transaction)

    @contextmanager
    def sending(self, user: str, transaction: Transaction) -> Iterator[None]:
        """Check what a shell is about to send, and record whether anything may come of it."""
        self.requested[transaction] = None
        self._check_sent(user, transaction)
        had_left = transaction in self._sent
        self._sent.add(transaction)
        self._sent_last[user] = transaction
        try:
            yield
        except NotStarted, Unauthenticated, TlsError:
            if not had_left:
                self._sent.remove(transaction)
            raise

    def _check_sent(self, user: str, transaction: Transaction) -> None:
        payment_id = format_payment_id(transaction.payment_id)
        for saved in read_outbox(self._world.disks[user], [user]):
            if saved.payment_id == payment_id:
                is_marked = saved.state == OutboxState.UNKNOWN
                require(is_marked, "I12 a payment is marked as sent before it is sent", (user, transaction, saved))
                is_in_time = transaction in self._sent or self._waited_s(saved.saved_at) <= EXPIRES_AFTER_S
                require(is_in_time, "I12 an expired payment is never sent for the first time", transaction)
                return
            require(saved.is_final, f"I12 {user}'s payments are sent in order", (transaction, saved))
        raise Violation(f"I12 only saved payments are sent: {transaction}")

    def _waited_s(self, saved_at: float) -> float:
        return self._world.now_ms / 1000 - saved_at

    def shell_crashed(self, user: str) -> None:
        """Record that it is no longer known whether the shell's last message was sent."""
        if user in self._sent_last:
            self._sent.add(self._sent_last[user])

    def reported(self, item: OutboxItem, _: str) -> None:
        """Check what a shell reports to its user about a payment."""
        is_due = item.state is not OutboxState.EXPIRED or self._waited_s(item.saved_at) > EXPIRES_AFTER_S
        require(is_due, "I12 nothing expires early", item)
        saved = self.shown(item)
        is_kept = not item.state.is_final or saved.reason == item.reason
        require(is_kept, "I12 the outbox records why a payment ended", (item, saved))

    def saved(self, item: OutboxItem, *, is_new: bool) -> None:
        """Check a payment that a shell has confirmed as saved."""
        self.shown(item)
        is_in_time = not is_new or self._waited_s(item.saved_at) == 0
        require(is_in_time, "I12 the outbox records when a payment was saved", item)

    def shown(self, item: OutboxItem, expected: OutboxState | None = None) -> SavedPayment:
        """Check the state that a shell shows for a payment, which should be ``expected``; return its record."""
        require(expected in (None, item.state), "I12 a confirmed cancellation has taken effect", item)
        rows = read_outbox(self._world.disks[item.user], [item.user])
        saved = next(row for row in rows if row.payment_id == item.request.payment_id)
        require(saved.state == item.state, "I12 a user sees the state that is in the outbox", (item, saved))
        if item.state is OutboxState.DECLINED:
            error = self.decided[payment_from_request(item.request).key].reason.name.lower()
            require(item.reason == error, "I12 a user sees why a payment was declined", (item, error))
        return saved

    def cannot_save(self, request: PaymentOrder, item: OutboxItem | None) -> None:
        """Check that a shell rejects a payment only if its user has saved another one under that id."""
        is_used = item is not None and item.request != request
        require(is_used, "I7 only an id that the same user has used is rejected", (request, item))

    def cannot_cancel(self, transaction: Transaction, earlier: OutboxItem | None) -> None:
        """Check that a cancellation fails only if the payment had ended or may have been sent."""
        was_over = earlier is None or earlier.state.is_final
        require(was_over or transaction in self._sent, "I12 an unsent payment can be cancelled", earlier)


def payment_from_request(request: PaymentOrder) -> Transaction:
    """Return the requested payment as the gateway reads it."""
    accounts = request.payer_account, request.payee_account
    return parse_payment(request.payment_id, accounts, request.amount_minor, request.currency, request.memo)
