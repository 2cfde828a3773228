"""The gateway's side of two-phase commit: presumed abort, fenced by epochs.

The life of one payment:

    ==========  ======================  =============================================
    state       event                   what happens
    ==========  ======================  =============================================
    (nothing)   begin                   -> OPEN; prepare to each bank
    (nothing)   begin, a bank is away   refused, nothing begins (same if at capacity)
    OPEN        the same request again  the caller joins and waits
    OPEN        vote yes, others due    the vote is counted
    OPEN        vote yes, the last one  -> COMMITTED
    OPEN        vote no                 -> DECLINED(the bank's reason)
    OPEN        vote *committed*        -> (nothing), and not begun again: the bank
                                        knows of a decision that is lost here
    OPEN        deadline                -> DECLINED(bank_unavailable)
    OPEN        the gateway dies        -> (nothing): the epoch is over, banks that
                                        ask are told *aborted*
    COMMITTED   the same request again  the recorded outcome, replayed
    DECLINED    the same request again  the recorded outcome, replayed
    any         another body, same id   refused, naming the field that differs
    ==========  ======================  =============================================

A payment commits when its `Decision` is durable, and at no other moment. Nothing is written
before prepares leave. An attempt without a decision ends with its epoch, because a gateway
increments its epoch on disk before it serves. When a bank asks about (payment, epoch), the
answer is therefore the decision recorded *for exactly that epoch*, else "wait" while the
payment is open in this epoch, else "aborted"; that answer never changes. Only after records
were lost does it also depend on operators: on what they resolved, or have yet to. While records
may be missing, nothing is presumed aborted: the decision could be among them.

`_decide` makes every decision on an open payment, and removes it from the open ones first.
`resolve` makes an operator's decision only on a payment that is neither open nor decided.
Together with the unique key of the decision table, this is the compare-and-set that all
decisions go through.

Sources: Mohan and Lindsay 1983, section 3 (presumed abort); Gray and Lamport 2006, section 3
(names of the phases).
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from itertools import takewhile
from typing import Any, NamedTuple

from nodes.core.authorization import Authority
from nodes.core.heuristic import HOW, Judgment, Resolution, State, find_objection, judge
from nodes.core.models import (
    LOST_MEMO,
    UNKNOWN_USER,
    Contradiction,
    Decide,
    Decision,
    Outcome,
    Payment,
    PaymentKey,
    Prepare,
    Reason,
    TransactionKey,
    Vote,
    VoteKind,
    make,
)

Caller = Any
"""Identifies a waiting caller; returned with the answer and never inspected."""


class Decided(NamedTuple):
    """Answer: the final decision; ``replayed`` if it was made before this request came."""

    decision: Decision
    replayed: bool


class Differs(NamedTuple):
    """Answer: this id was used for another payment; ``field`` is the first one that differs."""

    field: str


class BankAway(NamedTuple):
    """Answer: not begun, nothing recorded; the bank is not connected."""

    bank: str


class BankUnknown(NamedTuple):
    """Answer: not begun; no such bank has ever registered. ``field`` names the account with that bank."""

    bank: str
    field: str


class Overloaded(NamedTuple):
    """Answer: not begun; the maximum number of payments is open, in total or at one of the banks."""


class Contradicted(NamedTuple):
    """Answer: a bank's record of this payment contradicts the gateway's; only an operator can settle it."""

    bank: str


Answer = Decided | Differs | BankAway | BankUnknown | Overloaded | Contradicted


@dataclass(slots=True)
class Effects:
    """What a turn produces. Prepares may leave at once; the rest only when ``decisions`` are durable."""

    prepares: defaultdict[str, list[Prepare]] = field(default_factory=partial(defaultdict, list))
    decisions: dict[PaymentKey, Decision] = field(default_factory=dict)
    decides: defaultdict[str, list[Decide]] = field(default_factory=partial(defaultdict, list))
    answers: list[tuple[Caller, Answer]] = field(default_factory=list)
    contradictions: list[Contradiction] = field(default_factory=list)
    resolutions: list[Resolution] = field(default_factory=list)


_ALARMS_MAX = 100
"""How many contradictions per bank are reported in one run: a faulty bank could produce any number."""


_ABANDONED_MAX = 20_000
"""How many payments a bank can leave without an outcome before no more begin with it: each stays in memory."""


_YES, _COMMITTED, _NO_REASON = VoteKind.YES, Outcome.COMMITTED, Reason.NONE
"""Needed for each payment, and Python 3.11 takes as long to look up a member as to call a function."""


@dataclass(slots=True)
class Opened:
    """A payment whose votes are being collected."""

    key: PaymentKey
    payment: Payment
    prepare: Prepare
    banks: tuple[str, ...]
    votes_due: int
    callers: list[Caller]
    """Those who wait for the outcome; more may join while the payment is open."""
    created_at_us: int
    deadline_ms: int


class Coordinator:
    """The open payments of one epoch, and which banks are connected.

    In each turn, call `tell_time`, then the events in any order, then `take_effects`; handle the
    effects as `nodes.core` demands.

    ``capacity`` limits the open payments, ``bank_capacity`` those that await one bank's vote. A bank
    that does not answer thus fills its own share and leaves room for the others. Both defaults are
    numbers that can be decided well within the timeout.
    """

    def __init__(
        self,
        *,
        epoch: int,
        last_sequence: int,
        timeout_ms: int,
        capacity: int = 50_000,
        bank_capacity: int = 20_000,
    ) -> None:
        self.epoch = epoch
        self.last_sequence = last_sequence
        self.open: dict[PaymentKey, Opened] = {}
        """Oldest first, which is also the order of deadlines."""
        self.connected: dict[str, bool] = {}
        self.resolved: dict[TransactionKey, bool] = {}
        """What operators settled by hand: whether it commits."""
        self.unknown: set[TransactionKey] = set()
        """Held by banks when the gateway's records were rebuilt; the lost records may have committed these."""
        self.contradicted: dict[PaymentKey, str] = {}
        """Payments that a bank (the value) has recorded differently: no caller may be told either outcome."""
        self._abandoned: defaultdict[str, int] = defaultdict(int)
        """How many of these each bank has caused in this run."""
        self.may_lack_records = False
        """Whether the records may be an old copy, so that an attempt without a decision may have committed."""
        self._timeout_ms = timeout_ms
        self._capacity = capacity
        self._bank_capacity = bank_capacity
        self._awaited: defaultdict[str, dict[PaymentKey, Opened]] = defaultdict(dict)
        """By bank, the payments that await its vote."""
        self._alarms: dict[str, set[tuple[bytes, str, int, str]]] = {}
        """Contradictions already reported, by bank: banks keep asking about transactions that have no answer."""
        self._effects = Effects()
        self._now_ms = 0
        self._now_us = 0

    def tell_time(self, monotonic_ms: int, wall_us: int) -> None:
        """Set the time: ``monotonic_ms`` drives deadlines, ``wall_us`` goes into records."""
        self._now_ms = monotonic_ms
        self._now_us = wall_us

    def take_effects(self) -> Effects:
        """End the turn and return what it produced."""
        effects, self._effects = self._effects, Effects()
        return effects

    # -- events -----------------------------------------------------------------

    def begin(
        self, payment: Payment, caller: Caller, recorded: Decision | None, authority: Authority | None = None
    ) -> None:
        """Accept a client's request for ``payment``; ``recorded`` is the decision on record under its key.

        Every prepare to a bank carries the payer's ``authority``, repeated ones too.
        """
        key = payment[:2]
        recorded = recorded or self._effects.decisions.get(key)
        if recorded is not None:
            self._answer(caller, _compare(recorded.payment, payment) or Decided(recorded, replayed=True))
            return
        in_flight = self.open.get(key)
        if in_flight is not None:
            differs = _compare(in_flight.payment, payment)
            if differs is None:
                in_flight.callers.append(caller)
            else:
                self._answer(caller, differs)
            return
        refusal = self._refuse(payment, key)
        if refusal is not None:
            self._answer(caller, refusal)
            return
        deadline_ms = self._now_ms + self._timeout_ms
        prepare, banks = _prepare(payment, self.epoch, authority), payment.banks
        opened = Opened(key, payment, prepare, banks, len(banks), [caller], self._now_us, deadline_ms)
        self.open[key] = opened
        for bank in banks:
            self._awaited[bank][key] = opened
            self._effects.prepares[bank].append(prepare)

    def count_vote(self, bank: str, vote: Vote) -> None:
        """Count the answer of ``bank`` to a prepare. Late, repeated and unknown votes change nothing."""
        payment_id, payer, epoch, kind, reason = vote
        key = payment_id, payer
        if epoch != self.epoch:
            return
        opened = self._awaited[bank].pop(key, None)
        if opened is None:
            return
        opened.votes_due -= 1
        if kind is _YES:
            if not opened.votes_due:
                self._decide(opened, _COMMITTED, _NO_REASON)
        elif kind is VoteKind.COMMITTED:
            self._abandon(opened, bank)
        else:
            self._decide(opened, Outcome.DECLINED, reason or Reason.ABORTED_BY_BANK, refused_by=bank)

    def awaits(self, bank: str, key: PaymentKey) -> bool:
        """Tell whether ``bank`` still has to vote on a payment."""
        return key in self._awaited[bank]

    def expire(self) -> None:
        """Decline every open payment whose deadline has passed."""
        # In one pass: a dict finds its first item by skipping all that were removed before it.
        for late in list(takewhile(lambda opened: opened.deadline_ms <= self._now_ms, self.open.values())):
            self._decide(late, Outcome.DECLINED, Reason.BANK_UNAVAILABLE)

    def next_deadline_ms(self) -> int | None:
        """Return when `expire` next has something to do, in monotonic milliseconds."""
        oldest = next(iter(self.open.values()), None)
        return None if oldest is None else oldest.deadline_ms

    def answer_inquiry(
        self, bank: str, transactions: Iterable[TransactionKey], recorded: Mapping[PaymentKey, Decision]
    ) -> list[Decide]:
        """Return the decisions on what ``bank`` holds in doubt, without those still open.

        ``recorded`` holds the decisions on record under the keys asked about. The answer also
        depends on this turn's decisions: it may leave only after they are durable.
        """
        answers = []
        for payment_id, payer, epoch in transactions:
            key = payment_id, payer
            decision = recorded.get(key) or self._effects.decisions.get(key)
            if decision is not None and decision.epoch == epoch:
                if not decision.payment.may_involve(bank):
                    continue
                answers.append(Decide(payment_id, payer, epoch, decision.is_committed))
            elif (payment_id, payer, epoch) in self.resolved:
                answers.append(Decide(payment_id, payer, epoch, self.resolved[payment_id, payer, epoch]))
            elif (payment_id, payer, epoch) in self.unknown:
                continue
            elif epoch > self.epoch:
                said = f"{bank} holds a transaction of epoch {epoch}"
                self.contradict(bank, Contradiction(*key, epoch, said, f"epoch {self.epoch}"))
            elif self.may_lack_records and decision is None:
                continue
            elif epoch < self.epoch or key not in self.open:
                answers.append(Decide(payment_id, payer, epoch, commit=False))
        return answers

    def contradict(self, bank: str, found: Contradiction) -> None:
        """Note two records that cannot both be true, one of them the bank's; each raises an alarm once."""
        told = self._alarms.setdefault(bank, set())
        alarm = found[:4]
        if alarm not in told and len(told) < _ALARMS_MAX:
            told.add(alarm)
            self._effects.contradictions.append(found)

    def judge(self, transaction: TransactionKey, recorded: Decision | None) -> Judgment:
        """Return what is known about a transaction that a bank holds in doubt."""
        key, epoch = transaction[:2], transaction[2]
        resolved = self.resolved.get(transaction)
        if transaction in self.unknown and resolved is None:
            return Judgment(None, False, f"the gateway's records of epoch {epoch} were lost; {HOW}")
        judgment = judge(epoch, recorded, resolved, is_open=key in self.open, gateway_epoch=self.epoch)
        if self.may_lack_records and recorded is None and judgment.commit is False:
            said = "no decision on record, but records may be missing: a bank says so, or has yet to be asked"
            return Judgment(None, False, said)
        return judgment

    def resolve(
        self,
        resolution: Resolution,
        decision: Decision,
        banks: Mapping[str, State | None],
        recorded: Decision | None,
    ) -> str:
        """Apply an operator's resolution to a transaction that no record settles; if it is not allowed, say why.

        ``decision`` is the decision it implies for the payment, unless one is on record already.
        """
        payment_id, payer, epoch = transaction = resolution.transaction
        key, commit, effects = (payment_id, payer), resolution.commit, self._effects
        recorded = recorded or effects.decisions.get(key)
        objection = find_objection(commit, self.judge(transaction, recorded), banks, recorded)
        if objection:
            return objection
        self.resolved[transaction] = commit
        effects.resolutions.append(resolution)
        if recorded is None:
            self.last_sequence += 1
            effects.decisions[key] = decision._replace(sequence=self.last_sequence)
        for bank, state in banks.items():
            if state is State.PREPARED and self.connected.get(bank):
                effects.decides[bank].append(Decide(payment_id, payer, epoch, commit))
        return ""

    def recall_unknown(self, found: Iterable[Contradiction]) -> None:
        """Load what an operator still has to settle; none of these payments begins again under its id."""
        for payment_id, payer, epoch, said, _ in found:
            self.unknown.add((payment_id, payer, epoch))
            self.contradicted[payment_id, payer] = said.partition(" ")[0]

    def connect(
        self, bank: str, in_doubt: Iterable[TransactionKey], recorded: Mapping[PaymentKey, Decision]
    ) -> None:
        """Note that ``bank`` has opened its stream and listed everything that it holds in doubt.

        It is sent the decisions on those, and again the prepares whose votes are still missing: both may
        have been in flight when the last stream broke. Commits therefore need no record of
        acknowledgements: a bank that missed one still holds it in doubt.
        """
        self.connected[bank] = True
        answers = self.answer_inquiry(bank, in_doubt, recorded)
        self._effects.decides[bank] += answers
        self._effects.prepares[bank] = [opened.prepare for opened in self._awaited[bank].values()]

    def count_voters(self) -> int:
        """Return how many banks have votes outstanding."""
        return sum(map(bool, self._awaited.values()))

    def disconnect(self, bank: str) -> None:
        """Note that the stream of ``bank`` is gone: no payment that needs it begins until it is back."""
        self.connected[bank] = False

    # -- rules ------------------------------------------------------------------

    def _refuse(self, payment: Payment, key: PaymentKey) -> Answer | None:
        if self.contradicted and key in self.contradicted:
            return Contradicted(self.contradicted[key])
        payer_bank, payee_bank = payment.payer_bank, payment.payee_bank
        if not (self.connected.get(payer_bank) and self.connected.get(payee_bank)):
            return self._refuse_bank(payment)
        is_full = (
            len(self.open) >= self._capacity
            or len(self._awaited[payer_bank]) >= self._bank_capacity
            or len(self._awaited[payee_bank]) >= self._bank_capacity
        )
        if self._abandoned:
            is_full |= any(self._abandoned[bank] >= _ABANDONED_MAX for bank in payment.banks)
        return Overloaded() if is_full else None

    def _refuse_bank(self, payment: Payment) -> Answer:
        for bank, account in ((payment.payer_bank, "payer_account"), (payment.payee_bank, "payee_account")):
            if bank not in self.connected:
                return BankUnknown(bank, account)
            if not self.connected[bank]:
                return BankAway(bank)
        raise AssertionError("both banks are connected")

    def _decide(self, opened: Opened, outcome: Outcome, reason: Reason, *, refused_by: str = "") -> None:
        self._close(opened)
        self.last_sequence += 1
        effects, payment = self._effects, opened.payment
        fields = self.last_sequence, self.epoch, payment, outcome, reason, opened.created_at_us, self._now_us
        decision = effects.decisions[opened.key] = make(Decision, fields)
        payment_id, payer = opened.key
        decide = make(Decide, (payment_id, payer, self.epoch, outcome is _COMMITTED))
        for bank in opened.banks:
            if bank != refused_by and self.connected.get(bank):
                effects.decides[bank].append(decide)
        answer = make(Decided, (decision, False))
        for caller in opened.callers:
            effects.answers.append((caller, answer))

    def _close(self, opened: Opened) -> None:
        del self.open[opened.key]
        if opened.votes_due:
            for bank in opened.banks:
                self._awaited[bank].pop(opened.key, None)

    def _abandon(self, opened: Opened, bank: str) -> None:
        """End an attempt that a bank has recorded as committed: this gateway's records are out of date.

        The caller may be told neither outcome. The attempt ends without a decision, so another
        bank that holds money for it releases the hold when it asks. The payment does not begin
        again until the gateway restarts.
        """
        self._close(opened)
        self.contradicted[opened.key] = bank
        self._abandoned[bank] += 1
        said = f"{bank} has it on record as committed"
        self.contradict(bank, Contradiction(*opened.key, self.epoch, said, "no decision"))
        self._effects.answers.extend((caller, Contradicted(bank)) for caller in opened.callers)

    def _answer(self, caller: Caller, answer: Answer) -> None:
        self._effects.answers.append((caller, answer))


def _compare(known: Payment, asked: Payment) -> Differs | None:
    if known.memo == LOST_MEMO:
        asked = asked._replace(memo=LOST_MEMO)
    if known.payee == UNKNOWN_USER:
        return None
    if known == asked:
        return None
    name = next(name for name in Payment._fields if getattr(known, name) != getattr(asked, name))
    return Differs(_FIELDS_AS_ASKED.get(name, name))


_FIELDS_AS_ASKED = {
    "payer": "payer_account",
    "payer_bank": "payer_account",
    "payee": "payee_account",
    "payee_bank": "payee_account",
}


def _prepare(payment: Payment, epoch: int, authority: Authority | None) -> Prepare:
    payment_id, payer, payer_bank, payee, payee_bank, amount_minor, currency, _ = payment
    fields = payment_id, payer, epoch, payer_bank, payee, payee_bank, amount_minor, currency, authority, True
    return make(Prepare, fields)
