"""The gateway's side of two-phase commit: presumed abort, fenced by epochs, with idempotent requests.

The states of one payment:

    ==========  =========================  =====================================================
    state       event                      result
    ==========  =========================  =====================================================
    (none)      begin                      -> PENDING; send a prepare to each bank
    (none)      begin, bank unavailable    rejected, not started (likewise at capacity)
    (none)      begin, a rule is broken    -> DECLINED(the reason); no bank is asked
    (none)      begin, it depends on a     -> PENDING; the prepares wait until the other
                follow-up in flight        follow-up is decided, because a decline is final
    PENDING     the same request again     the caller waits for the same outcome
    PENDING     vote yes, others awaited   the vote is counted
    PENDING     vote yes, the last one     -> COMMITTED
    PENDING     the same, but a window     -> DECLINED(bank_limit_exceeded) if the credit of that
                has closed meanwhile       window was needed to stay within the net debit cap
    PENDING     vote no                    -> DECLINED(the bank's reason)
    PENDING     vote *committed*           -> (none), and not started again: the bank knows of
                                           a decision that the gateway has lost
    PENDING     deadline                   -> DECLINED(bank_unavailable)
    PENDING     the gateway crashes        -> (none): the epoch ends, inquiries get *abort*
    COMMITTED   the same request again     the recorded outcome is replayed
    DECLINED    the same request again     the recorded outcome is replayed
    any         same id, different fields  idempotency conflict, naming the field that differs
    ==========  =========================  =====================================================

A payment commits at the moment its `Decision` becomes durable. Nothing is written before the prepares are
sent: an undecided transaction ends with its epoch, because the gateway increments the epoch on disk before
it serves. The answer to an inquiry about (payment, epoch) is therefore the decision recorded *for exactly
that epoch*, otherwise none while the payment is in flight in this epoch, otherwise abort. That answer never
changes. After a loss of records it also depends on heuristic decisions (`nodes.core.heuristic`), and
nothing is presumed aborted while records may be missing.

`_decide` makes every decision on a payment in flight, and removes the payment from `in_flight` first.
`resolve` adds a decision only for a payment that is neither in flight nor decided. Together with the unique
index of the decision table, they form the compare-and-set that writes each decision once.

Sources: Mohan and Lindsay 1983, section 3 (presumed abort); Gray and Lamport 2006, section 3.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from datetime import UTC, tzinfo
from functools import partial
from itertools import takewhile
from types import MappingProxyType

from msgspec import Struct, field
from msgspec.structs import replace

from nodes.core.followups import Followups, add_followup, check_deadline, check_followup, refundable_minor
from nodes.core.heuristic import (
    RESOLVE_HINT,
    InDoubtStatus,
    Resolution,
    TransactionState,
    as_inferred,
    check_resolution,
    in_doubt_status,
)
from nodes.core.limits import Limiter
from nodes.core.models import (
    LOST_MEMO,
    UNKNOWN_USER,
    Contradiction,
    Decision,
    DecisionMessage,
    Kind,
    Outcome,
    PayerAuthorization,
    Payment,
    PaymentKey,
    Prepare,
    Reason,
    Record,
    TransactionKey,
    Vote,
    VoteKind,
)
from nodes.core.settlement import Windows, debt_of
from nodes.core.totals import Totals

_CONTRADICTIONS_MAX = 100
"""Contradictions reported per bank and epoch. A faulty bank could produce any number."""

_ABANDONED_MAX = 20_000
"""Abandoned payments per bank after which no more are started with it. Each one stays in memory."""

_REQUEST_FIELDS = {
    "payer": "payer_account",
    "payer_bank": "payer_account",
    "payee": "payee_account",
    "payee_bank": "payee_account",
    "is_remainder": "amount_minor",
    "duration_s": "duration",
    "reference": "original_id",
}
"""The fields of `Payment` that have another name in a client's request."""

# In Python 3.11 looking up an enum member costs as much as a function call, and every payment needs these.
_YES, _COMMITTED, _NO_REASON = VoteKind.YES, Outcome.COMMITTED, Reason.NONE
_SETTLEMENT = Kind.SETTLEMENT


class Decided(Record, frozen=True):
    """The payment has a final decision. ``replayed`` means that it was made before this request arrived."""

    decision: Decision
    replayed: bool


class IdempotencyConflict(Record, frozen=True):
    """The payment id was used for a different payment. ``field`` is the first field that differs."""

    field: str


class BankUnavailable(Record, frozen=True):
    """The payment was not started, because ``bank`` is not connected."""

    bank: str


class BankUnknown(Record, frozen=True):
    """The payment was not started, because ``bank`` has never registered. ``field`` names the account."""

    bank: str
    field: str


class Overloaded(Record, frozen=True):
    """The payment was not started, because too many are in flight, in total or at one of its banks."""


class RecordConflict(Record, frozen=True):
    """The record that ``bank`` has of this payment contradicts the gateway's. An operator must resolve it."""

    bank: str | None
    """None if a recovery found the payment in doubt at all of its banks."""


Answer = Decided | IdempotencyConflict | BankUnavailable | BankUnknown | Overloaded | RecordConflict
"""The result of a payment request."""

Reply = Callable[[list[tuple["Request", Answer]]], None]
"""Delivers the answers of one batch to a waiting caller. Only the engine calls it, after the commit."""


class Request(Struct):
    """A client's request for a payment. Banks vote no without ``authorization``.

    All requests of one call share its ``reply``. ``label`` is for the caller to recognize the request by.
    """

    payment: Payment
    reply: Reply
    authorization: PayerAuthorization | None = None
    label: str = ""


class Effects(Struct):
    """The output of a batch. Prepares may be sent at once, other messages only after the commit.

    ``decisions``, ``contradictions`` and ``resolutions`` are the records to commit. ``prepares`` and
    ``decision_messages`` are keyed by bank.
    """

    prepares: defaultdict[str, list[Prepare]] = field(default_factory=partial(defaultdict, list))
    decisions: dict[PaymentKey, Decision] = field(default_factory=dict)
    decision_messages: defaultdict[str, list[DecisionMessage]] = field(default_factory=partial(defaultdict, list))
    answers: defaultdict[Reply, list[tuple[Request, Answer]]] = field(default_factory=partial(defaultdict, list))
    contradictions: list[Contradiction] = field(default_factory=list)
    resolutions: list[Resolution] = field(default_factory=list)


class PendingPayment(Struct):
    """A payment whose votes are being collected. ``waiters`` grows when a retry joins it."""

    key: PaymentKey
    payment: Payment
    prepare: Prepare
    banks: tuple[str, ...]
    votes_due: int
    waiters: list[Request]
    created_at_us: int
    deadline_ms: int
    payer_voted_at_us: int = 0
    payee_voted_at_us: int = 0
    is_started: bool = False
    """Whether its prepares have been sent."""
    closed_windows: int = 0
    """How many settlement windows had closed by then."""


class _Original(Struct):
    """A transaction whose follow-ups are in flight. ``payment`` is None unless it committed."""

    payment: Payment | None
    committed: Followups | None
    started_minor: int = 0
    waiting: dict[PaymentKey, PendingPayment] = {}
    """In order of arrival. One waits only while another is started."""


class Coordinator:
    """The payments in flight in one epoch, and the connection state of each bank.

    For each batch, call `set_clock`, then the event methods in any order, then `take_effects`. Handle the
    effects as `nodes.core` describes.

    ``capacity`` limits the payments in flight, and ``bank_capacity`` those that await one bank's vote, so
    an unresponsive bank cannot block payments between the others. The gateway can decide the default
    numbers well within the timeout. ``totals`` are as of ``last_sequence``, with days in ``time_zone``.
    """

    def __init__(  # noqa: PLR0913
        self,
        *,
        epoch: int,
        last_sequence: int,
        timeout_ms: int,
        capacity: int = 50_000,
        bank_capacity: int = 20_000,
        totals: Totals | None = None,
        windows: Windows | None = None,
        time_zone: tzinfo = UTC,
    ) -> None:
        self.epoch = epoch
        self.last_sequence = last_sequence
        self.totals = totals or Totals(last_sequence)
        self.windows = windows or Windows()
        self.limiter = Limiter(self.totals, self.windows)
        self.time_zone = time_zone
        self.in_flight: dict[PaymentKey, PendingPayment] = {}
        """Oldest first, which is also the order of their deadlines."""
        self.connected: dict[str, bool] = {}
        """Whether each known bank has a stream."""
        self.resolved: dict[TransactionKey, bool] = {}
        """Heuristic decisions: whether each transaction commits."""
        self.unresolved: set[TransactionKey] = set()
        """In doubt when the gateway's database was recovered. The lost records may have committed them."""
        self.contradicted: dict[PaymentKey, str | None] = {}
        """Payments whose outcome must not be reported, each with its `RecordConflict.bank`."""
        self.may_lack_records = False
        """Whether the database may be stale, so that a transaction without a decision may have committed."""
        self._timeout_ms = timeout_ms
        self._capacity = capacity
        self._bank_capacity = bank_capacity
        self._awaited: defaultdict[str, dict[PaymentKey, PendingPayment]] = defaultdict(dict)
        """The payments that await each bank's vote."""
        self._originals: dict[PaymentKey, _Original] = {}
        self._touched: set[PaymentKey] = set()
        """The originals to forget at the end of this batch, if they have no follow-up in flight."""
        self._abandoned: defaultdict[str, int] = defaultdict(int)
        """The number of payments abandoned because of each bank."""
        self._reported: dict[str, set[tuple[TransactionKey, str]]] = {}
        """The contradictions already reported for each bank, which keeps repeating unanswered inquiries."""
        self._effects = Effects()
        self._now_ms = 0
        self._now_us = 0

    def restore_unresolved(self, contradictions: Iterable[Contradiction]) -> None:
        """Load the transactions that a recovery left to an operator. Their payments are not started again."""
        for contradiction in contradictions:
            self.unresolved.add(contradiction.transaction)
            self.contradicted[contradiction.key] = None

    def set_clock(self, monotonic_ms: int, wall_us: int) -> None:
        """Set the time of this batch: ``monotonic_ms`` for deadlines, ``wall_us`` for records."""
        self._now_ms = monotonic_ms
        self._now_us = wall_us
        self.totals.set_clock(wall_us, self.time_zone)

    def take_effects(self) -> Effects:
        """End the batch and return its output."""
        effects, self._effects = self._effects, Effects()
        self.totals.sequence = self.last_sequence
        while self._touched:
            if not self._originals[key := self._touched.pop()].started_minor:
                del self._originals[key]
        return effects

    # -- events -----------------------------------------------------------------

    def begin(
        self,
        request: Request,
        recorded: Mapping[PaymentKey, Decision],
        followups: Mapping[PaymentKey, Followups] = MappingProxyType({}),
    ) -> None:
        """Handle a client's request: replay its outcome, join it in flight, reject it, or start it.

        ``recorded`` holds the stored decisions under the payment's idempotency key and under its reference, and
        ``followups`` the stored follow-ups of that reference.
        """
        payment = request.payment
        key = payment.key
        decision = recorded.get(key) or self._effects.decisions.get(key)
        if decision is not None:
            self._answer(
                request, _check_idempotency(decision.payment, payment) or Decided(decision, replayed=True)
            )
            return
        pending = self.in_flight.get(key)
        if pending is not None:
            conflict = _check_idempotency(pending.payment, payment)
            if conflict is None:
                pending.waiters.append(request)
            else:
                self._answer(request, conflict)
            return
        rejection = self._check_admission(payment, key)
        if rejection is not None:
            self._answer(request, rejection)
            return
        deadline_ms = self._now_ms + self._timeout_ms
        prepare, banks = Prepare(payment, self.epoch, request.authorization), payment.banks
        pending = PendingPayment(key, payment, prepare, banks, len(banks), [request], self._now_us, deadline_ms)
        self.in_flight[key] = pending
        if payment.reference is None:
            self._start(pending)
        else:
            original = self._original(payment.reference, recorded, followups)
            original.waiting[key] = pending
            self._start_followups(original)

    def count_vote(self, bank: str, vote: Vote, arrived_at_us: int) -> None:
        """Count a vote of ``bank``. Late, duplicate and unknown votes are ignored."""
        if vote.epoch != self.epoch:
            return
        pending = self._awaited[bank].pop(vote.key, None)
        if pending is None:
            return
        pending.votes_due -= 1
        if bank == pending.payment.payer_bank:
            pending.payer_voted_at_us = arrived_at_us
        if bank == pending.payment.payee_bank:
            pending.payee_voted_at_us = arrived_at_us
        if vote.kind is _YES:
            if not pending.votes_due:
                is_same_window = pending.closed_windows == len(self.windows.closed)
                if is_same_window or self.limiter.is_still_covered(pending.payment):
                    self._decide(pending, _COMMITTED, _NO_REASON)
                else:
                    self._decide(pending, Outcome.DECLINED, Reason.BANK_LIMIT_EXCEEDED)
        elif vote.kind is VoteKind.COMMITTED:
            self._abandon(pending, bank)
        else:
            self._decide(pending, Outcome.DECLINED, vote.reason or Reason.ABORTED_BY_BANK, declined_by=bank)

    def expire(self) -> None:
        """Decline every payment in flight whose deadline has passed."""
        # Collect them in one pass: a dict finds its first item by skipping all removed items before it.
        for late in list(takewhile(lambda pending: pending.deadline_ms <= self._now_ms, self.in_flight.values())):
            if late.key in self.in_flight:  # The end of one follow-up can decide another.
                self._decide(late, Outcome.DECLINED, Reason.BANK_UNAVAILABLE)

    def answer_inquiry(
        self, bank: str, transactions: Iterable[TransactionKey], recorded: Mapping[PaymentKey, Decision]
    ) -> list[DecisionMessage]:
        """Return the decisions on the transactions that ``bank`` has in doubt, omitting the undecided ones.

        ``recorded`` holds the stored decisions under their keys. The result can include decisions of this
        batch, so send it only after the commit.
        """
        answers = []
        for transaction in transactions:
            key, epoch = transaction.key, transaction.epoch
            decision = recorded.get(key) or self._effects.decisions.get(key)
            if decision is not None and decision.epoch == epoch:
                if not decision.payment.may_involve(bank):
                    continue
                answers.append(DecisionMessage(*key, epoch, decision.is_committed))
            elif transaction in self.resolved:
                answers.append(DecisionMessage(*key, epoch, self.resolved[transaction]))
            elif transaction in self.unresolved:
                continue
            elif epoch > self.epoch:
                received = f"{bank} holds a transaction of epoch {epoch}"
                self.report_contradiction(bank, Contradiction(*key, epoch, received, f"epoch {self.epoch}"))
            elif self.may_lack_records and decision is None:
                continue
            elif epoch < self.epoch or key not in self.in_flight:
                answers.append(DecisionMessage(*key, epoch, commit=False))
        return answers

    def connect(
        self, bank: str, in_doubt: Iterable[TransactionKey], recorded: Mapping[PaymentKey, Decision]
    ) -> None:
        """Handle a new stream to ``bank``, which has listed the transactions that it has in doubt.

        The bank receives their decisions, and again the prepares that it has not voted on: both may have been
        lost with the previous stream. Commits therefore need no acknowledgements, because a bank that missed
        one still has it in doubt.
        """
        self.connected[bank] = True
        answers = self.answer_inquiry(bank, in_doubt, recorded)
        self._effects.decision_messages[bank] += answers
        self._effects.prepares[bank] = [pending.prepare for pending in self._awaited[bank].values()]

    def disconnect(self, bank: str) -> None:
        """Handle the loss of the stream to ``bank``. No payment that needs it starts until it reconnects."""
        self.connected[bank] = False

    def report_contradiction(self, bank: str, contradiction: Contradiction) -> None:
        """Report a contradiction with a record of ``bank``, unless it has been reported before."""
        reported = self._reported.setdefault(bank, set())
        identity = contradiction.transaction, contradiction.received
        if identity not in reported and len(reported) < _CONTRADICTIONS_MAX:
            reported.add(identity)
            self._effects.contradictions.append(contradiction)

    def resolve(
        self,
        resolution: Resolution,
        decision: Decision,
        banks: Mapping[str, TransactionState | None],
        recorded: Decision | None,
    ) -> None:
        """Apply an operator's heuristic decision. Raises `nodes.core.heuristic.ResolutionError`.

        ``banks`` holds the transaction's state at each participant. ``decision`` becomes the outcome of the
        payment, unless one is already ``recorded``.
        """
        transaction, key, epoch = resolution.transaction, resolution.key, resolution.epoch
        commit, effects = resolution.commit, self._effects
        recorded = recorded or effects.decisions.get(key)
        check_resolution(commit, self.in_doubt_status(transaction, recorded), banks, recorded)
        self.resolved[transaction] = commit
        effects.resolutions.append(resolution)
        if recorded is None:
            self.last_sequence += 1
            effects.decisions[key] = replace(decision, sequence=self.last_sequence)
            if commit:
                self._count_committed(decision.payment)
        for bank, state in banks.items():
            if state is TransactionState.PREPARED and self.connected.get(bank):
                effects.decision_messages[bank].append(DecisionMessage(*key, epoch, commit))

    # -- queries ----------------------------------------------------------------

    def awaits(self, bank: str, key: PaymentKey) -> bool:
        """Return whether ``bank`` has yet to vote on a payment."""
        return key in self._awaited[bank]

    def count_awaited_banks(self) -> int:
        """Return the number of banks with outstanding votes."""
        return sum(map(bool, self._awaited.values()))

    def next_deadline_ms(self) -> int | None:
        """Return the earliest deadline in monotonic milliseconds, or None if nothing is in flight."""
        oldest = next(iter(self.in_flight.values()), None)
        return None if oldest is None else oldest.deadline_ms

    def in_doubt_status(self, transaction: TransactionKey, recorded: Decision | None) -> InDoubtStatus:
        """Return what the gateway knows about a transaction that a bank has in doubt."""
        key, epoch = transaction.key, transaction.epoch
        resolved = self.resolved.get(transaction)
        if transaction in self.unresolved and resolved is None:
            return InDoubtStatus(None, False, f"the gateway's records of epoch {epoch} were lost; {RESOLVE_HINT}")
        status = in_doubt_status(
            epoch, recorded, resolved, is_in_flight=key in self.in_flight, gateway_epoch=self.epoch
        )
        if self.may_lack_records and recorded is None and status.commit is False:
            explanation = "no decision is recorded, but records may be missing until every bank has ruled that out"
            return InDoubtStatus(None, False, explanation)
        return status

    # -- rules ------------------------------------------------------------------

    def _check_admission(self, payment: Payment, key: PaymentKey) -> Answer | None:
        """Return why a new payment cannot be started, or None if it can."""
        if self.contradicted and key in self.contradicted:
            return RecordConflict(self.contradicted[key])
        payer_bank, payee_bank = payment.payer_bank, payment.payee_bank
        if not (self.connected.get(payer_bank) and self.connected.get(payee_bank)):
            return self._missing_bank(payment)
        is_full = (
            len(self.in_flight) >= self._capacity
            or len(self._awaited[payer_bank]) >= self._bank_capacity
            or len(self._awaited[payee_bank]) >= self._bank_capacity
        )
        if self._abandoned:
            is_full |= any(self._abandoned[bank] >= _ABANDONED_MAX for bank in payment.banks)
        return Overloaded() if is_full else None

    def _missing_bank(self, payment: Payment) -> Answer:
        for bank, account in ((payment.payer_bank, "payer_account"), (payment.payee_bank, "payee_account")):
            if bank not in self.connected:
                return BankUnknown(bank, account)
            if not self.connected[bank]:
                return BankUnavailable(bank)
        raise AssertionError("both banks are connected")

    def _start(self, pending: PendingPayment) -> None:
        """Send the prepares, or decline the payment if it exceeds a limit."""
        assert not pending.is_started, "a payment counts towards the limits once"
        if reason := self.limiter.admit(pending.payment):
            self._decide(pending, Outcome.DECLINED, reason)
            return
        pending.is_started = True
        pending.closed_windows = len(self.windows.closed)
        for bank in pending.banks:
            self._awaited[bank][pending.key] = pending
            self._effects.prepares[bank].append(pending.prepare)

    def _original(
        self, key: PaymentKey, recorded: Mapping[PaymentKey, Decision], followups: Mapping[PaymentKey, Followups]
    ) -> _Original:
        """Return the state of a reference. What is in memory includes this batch, and the store does not."""
        self._touched.add(key)
        if key not in self._originals:
            decision = recorded.get(key)
            payment = decision.payment if decision and decision.is_committed else None
            self._originals[key] = _Original(payment, followups.get(key))
        return self._originals[key]

    def _start_followups(self, original: _Original) -> None:
        """Start or decline the waiting follow-ups in order, up to one whose outcome depends on those in flight."""
        while original.waiting:
            pending = next(iter(original.waiting.values()))
            payment = pending.payment
            if payment.is_remainder and original.payment:
                payment = replace(payment, amount_minor=refundable_minor(original.payment, original.committed))
            reason = check_followup(payment, original.payment, original.committed)
            if not reason and original.started_minor:
                at_most = add_followup(original.committed, payment.kind, original.started_minor)
                if check_followup(payment, original.payment, at_most):
                    return
            del original.waiting[pending.key]
            pending.payment, pending.prepare = payment, replace(pending.prepare, payment=payment)
            if reason := reason or check_deadline(payment.kind, original.payment, self._now_us):
                self._decide(pending, Outcome.DECLINED, reason)
            else:
                self._start(pending)
                original.started_minor += payment.amount_minor if pending.is_started else 0

    def _count_committed(self, payment: Payment) -> None:
        self.totals.add(payment)
        if payment.kind is _SETTLEMENT:
            self.windows.cancel(debt_of(payment))
        if payment.reference and (original := self._originals.get(payment.reference)):
            original.committed = add_followup(original.committed, payment.kind, payment.amount_minor)

    def _decide(self, pending: PendingPayment, outcome: Outcome, reason: Reason, *, declined_by: str = "") -> None:
        self._remove(pending)
        self.last_sequence += 1
        effects, payment = self._effects, pending.payment
        assert pending.key not in effects.decisions, "a payment is decided once"
        if outcome is _COMMITTED:
            assert not pending.votes_due, "a commit needs the vote of every bank"
            assert not reason, "only a decline has a reason"
            self._count_committed(payment)
        decision = effects.decisions[pending.key] = Decision(
            self.last_sequence,
            self.epoch,
            payment,
            outcome,
            reason,
            pending.created_at_us,
            self._now_us,
            pending.payer_voted_at_us,
            pending.payee_voted_at_us,
        )
        message = DecisionMessage(payment.payment_id, pending.key[1], self.epoch, outcome is _COMMITTED)
        for bank in pending.banks if pending.is_started else ():
            if bank != declined_by and self.connected.get(bank):
                effects.decision_messages[bank].append(message)
        answer = Decided(decision, replayed=False)
        for request in pending.waiters:
            self._answer(request, answer)
        if payment.reference:
            self._end_followup(pending, payment.reference)

    def _end_followup(self, pending: PendingPayment, reference: PaymentKey) -> None:
        original = self._originals[reference]
        self._touched.add(reference)
        original.waiting.pop(pending.key, None)
        if pending.is_started:
            original.started_minor -= pending.payment.amount_minor
            assert original.started_minor >= 0, "a follow-up ends with the amount that it started with"
            self._start_followups(original)

    def _abandon(self, pending: PendingPayment, bank: str) -> None:
        """End a transaction whose payment ``bank`` has already committed: the gateway's database is stale.

        Neither outcome may be reported to the caller. The transaction ends without a decision, so the other
        bank releases its hold when it inquires. The payment is not started again in this epoch.
        """
        self._remove(pending)
        self.contradicted[pending.key] = bank
        self._abandoned[bank] += 1
        received = f"{bank} has recorded it as committed"
        self.report_contradiction(bank, Contradiction(*pending.key, self.epoch, received, "no decision"))
        for request in pending.waiters:
            self._answer(request, RecordConflict(bank))
        if pending.payment.reference:
            self._end_followup(pending, pending.payment.reference)

    def _remove(self, pending: PendingPayment) -> None:
        del self.in_flight[pending.key]
        if pending.is_started:
            self.limiter.release(pending.payment)
        if pending.votes_due:
            for bank in pending.banks:
                self._awaited[bank].pop(pending.key, None)

    def _answer(self, request: Request, answer: Answer) -> None:
        self._effects.answers[request.reply].append((request, answer))


def _check_idempotency(original: Payment, retry: Payment) -> IdempotencyConflict | None:
    """Compare two requests with the same idempotency key, ignoring what a recovery could not restore."""
    # The gateway determines these fields, and another person may repeat an operator's request.
    if retry.is_remainder:
        retry = replace(retry, amount_minor=original.amount_minor)
    if retry.expires_at_us or retry.actor:
        retry = replace(retry, expires_at_us=original.expires_at_us, actor=original.actor)
    if original.memo == LOST_MEMO:
        retry = as_inferred(retry)
    if original.payee == UNKNOWN_USER:
        return None
    if original == retry:
        return None
    name = next(name for name in Payment.__struct_fields__ if getattr(original, name) != getattr(retry, name))
    return IdempotencyConflict(_REQUEST_FIELDS.get(name, name))
