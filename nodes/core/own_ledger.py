"""The side of two-phase commit of a bank whose money is in the institution's own ledger.

The node keeps the protocol, the journal and the hash chain. Its customers' accounts have only the net flow of its
own transactions. A prepare that passes the node's checks *waits* for the ledger (`nodes.core.transfers`):

    waiting    an account is not active, or no call is free within a second   -> vote no
    waiting    otherwise          -> debited: its debit goes into the outbox (`nodes.core.outbox`), and is sent
    debited    applied            -> the checks run again; hold and vote yes, or else reverse the debit
    debited    refused            -> vote no
    either     abort, restart, or a prepare of a newer epoch
                                  -> aborted; a debit that turns out to be applied is reversed

**A hold exists only once its debit is known to be applied.** So inquiries, heuristic decisions, backups and
recoveries may go on taking every hold for a yes vote. An answer is committed together with all that follows from
it, and the vote comes after that commit, later than the acknowledgement of its prepare.
"""

from collections.abc import Mapping, Sequence

from msgspec import Struct
from msgspec.structs import replace

from interbank import connector
from interbank.connector import Answer, Posting, Transfer
from nodes.core.ledger import Account, Hold, Ledger
from nodes.core.models import (
    AttemptKey,
    Contradiction,
    DecisionMessage,
    IdempotencyKey,
    Prepare,
    Reason,
    Record,
    Vote,
    VoteKind,
)
from nodes.core.outbox import PAGE, Follow, Outbox, Row
from nodes.core.participant import Participant
from nodes.core.transfers import (
    accounts_to_look_up,
    debit_of,
    is_debited_first,
    on_abort,
    on_commit,
    redirected,
)

CALLS_MAX = 4
"""Of each of ``transfer`` and ``accounts``, at a time. Items that find none free are sent together later."""
WAIT_MAX_US = 1_000_000
"""After this long the gateway's timeout is near, and a debit would probably have to be reversed."""
BACKLOG_MAX = 10_000
BACKLOG_AGE_MAX_US = 5_000_000

_PAYERS_REASONS = {
    "insufficient_funds": Reason.INSUFFICIENT_FUNDS,
    "account_not_found": Reason.PAYER_ACCOUNT_NOT_FOUND,
    "account_frozen": Reason.ACCOUNT_FROZEN,
    "account_closed": Reason.ACCOUNT_CLOSED,
    "currency_mismatch": Reason.CURRENCY_MISMATCH,
    "declined": Reason.DECLINED_BY_BANK,
}


class Lookup(Record, frozen=True):
    """A call for the accounts with these ``names``, on behalf of some attempts."""

    names: list[str]
    attempts: list[AttemptKey]


Call = list[Transfer] | Lookup | Follow
Result = Sequence[Answer] | Sequence[connector.Account] | Sequence[Posting]


class Completion(Struct):
    """The end of a call: its validated ``result``, or else an ``error``, after which its effect is unknown."""

    call: Call
    result: Result = ()
    error: str = ""


class _Waiting(Struct):
    prepare: Prepare
    hold: Hold
    since_us: int
    after_number: int
    """The newest row of the outbox at that time. Its debit waits for the credits up to that."""
    to_look_up: list[str]
    is_called: bool = False
    is_debited: bool = False


class OwnLedgerParticipant(Participant):
    """A `Participant` whose `prepare` returns None if the vote comes later.

    In each batch, also pass the ended calls to `complete`, after loading their `records_to_load`, and `shed` what
    is `overdue`. At its end, call `take_calls` and then `take_votes`, and commit the changes of ``outbox`` with
    those of the ledger.
    """

    def __init__(self, bank: str, ledger: Ledger, outbox: Outbox) -> None:
        super().__init__(bank, ledger, has_own_ledger=True)
        self.outbox = outbox
        self._waiting: dict[IdempotencyKey, _Waiting] = {}
        """Oldest first. Such a transaction has no hold, and no entry of that epoch or a newer one."""
        self._cleared: AttemptKey | None = None
        """The attempt for which the ledger has just answered."""
        self._calls = dict.fromkeys((list, Lookup), 0)
        self._votes: list[Vote] = []

    def is_waiting(self, attempt: AttemptKey) -> bool:
        """Return whether a vote on this attempt may still come."""
        waiting = self._waiting.get(attempt.key)
        return waiting is not None and waiting.hold.epoch == attempt.epoch

    def in_doubt(self) -> list[AttemptKey]:
        """Like `Participant.in_doubt`, followed by the attempts that wait.

        One that the gateway has given up would otherwise get a hold, and block other follow-ups until an inquiry.
        """
        return [*super().in_doubt(), *(each.hold.attempt for each in self._waiting.values())]

    def records_to_load(self, completions: Sequence[Completion]) -> tuple[list[Prepare], list[AttemptKey]]:
        """Return the prepares that these completions may repeat, and the attempts that they may abort."""
        attempts = []
        for completion in completions:
            if isinstance(completion.call, Lookup):
                attempts += completion.call.attempts
                continue
            ids = (each.transfer.id if isinstance(each, Posting) else each.id for each in _answers(completion))
            rows = filter(None, map(self.outbox.unanswered.get, ids))
            attempts += [row.hold.attempt for row in rows if row.hold]
        return [self._waiting[each.key].prepare for each in attempts if self.is_waiting(each)], attempts

    def backlog_age_us(self, now_us: int) -> int:
        """Return how long the oldest row has been without an answer."""
        oldest = next(iter(self.outbox.unanswered.values()), None)
        return max(0, now_us - oldest.at_us) if oldest else 0

    def is_behind(self, now_us: int) -> bool:
        """Return whether the outbox is so long or so old that the node votes no."""
        return len(self.outbox.unanswered) >= BACKLOG_MAX or self.backlog_age_us(now_us) >= BACKLOG_AGE_MAX_US

    # -- the gateway's messages -------------------------------------------------

    def prepare(
        self, prepare: Prepare, *, has_consent: bool, is_replay: bool = False
    ) -> Vote | Contradiction | None:
        """Like `Participant.prepare`. An older attempt is aborted, so that its debit is reversed."""
        key = prepare.transaction.key
        if waiting := self._waiting.get(key):
            is_repeated = replace(self._hold_for(prepare), at_us=waiting.hold.at_us) == waiting.hold
            if is_repeated or waiting.hold.epoch > prepare.epoch:
                return None
            # Also if only its fields differ, because a yes would be taken for a vote on the new ones.
            self.decide(DecisionMessage(*key, waiting.hold.epoch, commit=False))
        elif (hold := self.ledger.holds.get(key)) is not None and hold.epoch < prepare.epoch:
            self.decide(DecisionMessage(*key, hold.epoch, commit=False))
        return super().prepare(prepare, has_consent=has_consent, is_replay=is_replay)

    def decide(self, message: DecisionMessage) -> Contradiction | None:
        """Like `Participant.decide`, and order the transfers that follow."""
        hold = self.ledger.holds.get(message.key)
        contradiction = super().decide(message)
        waiting = self._waiting.get(message.key)
        if waiting and not message.commit and message.epoch >= waiting.hold.epoch:
            del self._waiting[message.key]
        if hold is not None and message.key not in self.ledger.holds:
            self._order((on_commit if message.commit else on_abort)(hold, self.outbox.link.generation))
        return contradiction

    def _place(self, prepare: Prepare, hold: Hold, debit: Account, credit: Account) -> Vote | None:
        to_look_up, outbox = accounts_to_look_up(hold), self.outbox
        is_cleared = hold.attempt == self._cleared and not outbox.link.stopped
        if is_cleared or not (to_look_up or is_debited_first(hold)):
            return super()._place(prepare, hold, debit, credit)
        is_behind = self.is_behind(self._now_us)
        # A debit from before a restart is reversed whatever happens, so its attempt cannot go on.
        if outbox.link.stopped or is_behind or debit_of(hold, outbox.link.generation).id in outbox.unanswered:
            return self._vote_no(prepare, Reason.BANK_UNAVAILABLE)
        self._waiting[hold.key] = _Waiting(prepare, hold, self._now_us, outbox.last_number, to_look_up)
        return None

    # -- the ledger's answers ---------------------------------------------------

    def complete(self, completion: Completion) -> None:
        """Handle the end of a call that `take_calls` has returned."""
        call, error, outbox = completion.call, completion.error, self.outbox
        if isinstance(call, Follow):
            outbox.note_result("transfers", error, self._now_us)
            page = [each for each in completion.result if isinstance(each, Posting)]
            for row in outbox.follow(call, None if error else page, self._now_us):
                self._use_answer(row, None)
            return
        self._calls[type(call)] -= 1
        if isinstance(call, Lookup):
            outbox.note_result("accounts", error, self._now_us)
            accounts = {each.name: each for each in completion.result if isinstance(each, connector.Account)}
            for attempt in call.attempts:
                self._use_accounts(attempt, None if error else accounts)
            return
        outbox.note_result("transfer", error, self._now_us)
        outbox.mark_sent(call, is_sent=False)
        for answer in completion.result:
            assert isinstance(answer, Answer)
            if answered := outbox.answer(answer.id, is_applied=answer.refusal is None):
                self._use_answer(answered, answer.refusal)

    def _use_accounts(self, attempt: AttemptKey, accounts: Mapping[str, connector.Account] | None) -> None:
        if not self.is_waiting(attempt):
            return
        waiting = self._waiting[attempt.key]
        waiting.is_called = False
        if accounts is None:
            return
        reasons = (_check_account(accounts.get(name), name, waiting.hold) for name in waiting.to_look_up)
        if reason := next(filter(None, reasons), None):
            self._decline(attempt, reason)
        elif is_debited_first(waiting.hold):
            waiting.to_look_up = []
        else:
            self._vote_now(attempt)

    def _use_answer(self, row: Row, refusal: str | None) -> None:
        if row.hold is None:
            if refusal is None:
                return
            if transfer := redirected(row.transfer):
                self.outbox.replace_refused(row, transfer)
            else:
                refused = f"{row.transfer.id} from {row.transfer.debit} to {row.transfer.credit}"
                self.outbox.stop(f"the ledger has refused transfer {refused} ({refusal}), which it must accept")
            return
        attempt = row.hold.attempt
        if not self.is_waiting(attempt):
            # The tombstone keeps a repeated prepare from getting a yes for a debit that has been reversed.
            self.decide(DecisionMessage(*attempt.key, attempt.epoch, commit=False))
        elif refusal is not None:
            self._decline(attempt, _PAYERS_REASONS[refusal])
        elif self._vote_now(attempt):
            return
        if refusal is None:
            self._order(on_abort(row.hold, self.outbox.link.generation))

    def _vote_now(self, attempt: AttemptKey) -> bool:
        """Vote on an attempt that the ledger allows, and return whether it has its hold."""
        self._cleared = attempt
        vote = self.prepare(self._waiting.pop(attempt.key).prepare, has_consent=True)
        self._cleared = None
        if isinstance(vote, Vote):
            self._votes.append(vote)
        return isinstance(vote, Vote) and vote.kind is VoteKind.YES

    def _decline(self, attempt: AttemptKey, reason: Reason) -> None:
        self._votes.append(self._vote_no(self._waiting.pop(attempt.key).prepare, reason))

    def _order(self, transfers: Sequence[Transfer]) -> None:
        for transfer in transfers:
            self.outbox.add(transfer, self._now_us)

    # -- the end of a batch -----------------------------------------------------

    def overdue(self, now_us: int) -> list[AttemptKey]:
        """Return the attempts that have waited too long without a debit, to `shed` after the batch's events."""
        is_stopped = bool(self.outbox.link.stopped)
        return [
            each.hold.attempt
            for each in self._waiting.values()
            if not each.is_debited and (is_stopped or not 0 <= now_us - each.since_us < WAIT_MAX_US)
        ]

    def shed(self, attempts: Sequence[AttemptKey]) -> None:
        """Vote no on those of the `overdue` attempts that still wait."""
        for attempt in attempts:
            if self.is_waiting(attempt):
                self._decline(attempt, Reason.BANK_UNAVAILABLE)

    def begin_generation(self, generation: str) -> None:
        """Begin a reconciliation. The attempts that wait get no vote, and end by the gateway's timeout."""
        self._waiting.clear()
        self.outbox.begin_generation(generation)

    def take_calls(self) -> list[Call]:
        """Return the calls to make once this batch is durable."""
        calls: list[Call | None] = [self.outbox.take_follow(self._now_us)]
        if self.outbox.may_call:
            calls += [self._take_transfers(), self._take_lookup()]
        return [call for call in calls if call]

    def take_votes(self) -> list[Vote]:
        """Return the votes on earlier prepares, to send once this batch is durable."""
        votes, self._votes = self._votes, []
        return votes

    def _take_transfers(self) -> list[Transfer]:
        # A debit enters the outbox only here, so one that is never sent has nothing to reverse.
        outbox = self.outbox
        if self._calls[list] >= CALLS_MAX:
            return []
        rows = outbox.unsent()
        for each in () if outbox.is_refilling else self._waiting.values():
            if len(rows) == PAGE:
                break
            # A payment may spend what an earlier one has brought. Unsent credits precede it in this call.
            is_ready = not (each.is_debited or each.to_look_up)
            if is_ready and not outbox.has_credit(each.hold.debit_account, each.after_number, in_flight=True):
                each.is_debited = True
                rows.append(outbox.add(debit_of(each.hold, outbox.link.generation), self._now_us, each.hold))
        transfers = [row.transfer for row in rows]
        outbox.mark_sent(transfers, is_sent=True)
        self._calls[list] += bool(transfers)
        return transfers

    def _take_lookup(self) -> Lookup | None:
        due = [each for each in self._waiting.values() if each.to_look_up and not each.is_called][: PAGE // 2]
        if not due or self._calls[Lookup] >= CALLS_MAX:
            return None
        for each in due:
            each.is_called = True
        self._calls[Lookup] += 1
        return Lookup(
            sorted({name for each in due for name in each.to_look_up}), [each.hold.attempt for each in due]
        )


def _answers(completion: Completion) -> list[Answer | Posting]:
    return [each for each in completion.result if isinstance(each, Answer | Posting)]


def _check_account(account: connector.Account | None, name: str, hold: Hold) -> Reason:
    is_payer = name == hold.debit_account
    if account is None:
        return Reason.PAYER_ACCOUNT_NOT_FOUND if is_payer else Reason.PAYEE_ACCOUNT_NOT_FOUND
    if account.currency != hold.currency:
        return Reason.CURRENCY_MISMATCH
    if account.status == "active":
        return Reason.NONE
    return _PAYERS_REASONS[f"account_{account.status}"] if is_payer else Reason.PAYEE_CANNOT_RECEIVE
