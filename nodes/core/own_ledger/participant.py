"""The participant in two-phase commit for a bank that keeps its balances in the institution's own ledger.

The bank's node still runs the protocol and keeps the journal and the hash chain. For each customer, however, it
records only the net flow of its own transactions. A prepare that passes the node's checks must then *wait* for the
institution's ledger (see `nodes.core.own_ledger.transfers`):

    =======  ====================================  =======================================================
    state    event                                 result
    =======  ====================================  =======================================================
    waiting  an account is not active, or no call  vote no
             slot becomes free in time
    waiting  otherwise                             -> debited; the debit is added to the outbox
                                                   (`nodes.core.own_ledger.outbox`) and sent
    debited  the ledger applies the debit          run the checks again; if they pass, place the hold and
                                                   vote yes, and otherwise reverse the debit
    debited  the ledger refuses the debit          vote no
    either   an abort, a restart, or a prepare     -> aborted; if the debit turns out to have been
             from a newer epoch                    applied, it is reversed
    =======  ====================================  =======================================================

**A hold exists only once its debit is known to be applied.** Inquiries, heuristic decisions, backups and
recoveries can therefore treat every hold as a yes vote, as they do at any other bank.

The ledger's answer is committed together with all of its consequences, and the vote is sent after that commit. The
vote thus reaches the gateway later than the acknowledgement of its prepare.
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
from nodes.core.own_ledger.outbox import PAGE, Follow, Outbox, Row
from nodes.core.own_ledger.transfers import (
    accounts_to_look_up,
    debit_of,
    is_debited_first,
    on_abort,
    on_commit,
    redirected,
)
from nodes.core.participant import Participant

CALLS_MAX = 4
"""The maximum number of concurrent ``transfer`` calls and, separately, of concurrent ``accounts`` calls.

When all the slots are in use, new items wait and are later sent together in one call.
"""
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
    """A call that looks up the accounts in ``names`` in the institution's ledger, on behalf of ``attempts``."""

    names: list[str]
    attempts: list[AttemptKey]


Call = list[Transfer] | Lookup | Follow
Result = Sequence[Answer] | Sequence[connector.Account] | Sequence[Posting]


class Completion(Struct):
    """The outcome of a call to the institution's ledger: either a validated ``result`` or an ``error``.

    After an error, it is unknown whether the call took effect.
    """

    call: Call
    result: Result = ()
    error: str = ""


class _Waiting(Struct):
    prepare: Prepare
    hold: Hold
    since_us: int
    after_number: int
    """The number of the newest outbox row when the wait began.

    The attempt's debit waits for any credits to the same account up to that row.
    """
    to_look_up: list[str]
    is_called: bool = False
    is_debited: bool = False


class OwnLedgerParticipant(Participant):
    """A `Participant` that consults the institution's ledger.

    Its `prepare` returns None if the vote will come later.

    Each batch needs these steps in addition to the usual ones. Load the `records_to_load` for the calls that have
    finished, and pass each of those calls to `complete`. Pass the `overdue` attempts to `shed`. At the end of the
    batch, call `take_calls` and then `take_votes`, and commit the changes of ``outbox`` together with the changes
    of the ledger.
    """

    def __init__(self, bank: str, ledger: Ledger, outbox: Outbox, ceiling_minor: int | None = None) -> None:
        super().__init__(bank, ledger, has_own_ledger=True, ceiling_minor=ceiling_minor)
        self.outbox = outbox
        self._waiting: dict[IdempotencyKey, _Waiting] = {}
        """The attempts that are waiting for the institution's ledger, oldest first.

        A waiting transaction has no hold, and no journal entry from the same epoch or a newer one.
        """
        self._cleared: AttemptKey | None = None
        """The attempt that the institution's ledger has just allowed, so that `_place` now places its hold."""
        self._calls = dict.fromkeys((list, Lookup), 0)
        self._votes: list[Vote] = []

    def is_waiting(self, attempt: AttemptKey) -> bool:
        """Return whether this attempt is waiting for the institution's ledger, so that a vote may still follow."""
        waiting = self._waiting.get(attempt.key)
        return waiting is not None and waiting.hold.epoch == attempt.epoch

    def in_doubt(self) -> list[AttemptKey]:
        """Return the attempts that have a hold, followed by the attempts that are waiting for the ledger.

        The waiting attempts are included so that the bank learns if the gateway has given up on one of them.
        Otherwise, that attempt would go on to place a hold, which would block other follow-ons until the next
        inquiry.
        """
        return [*super().in_doubt(), *(waiting.hold.attempt for waiting in self._waiting.values())]

    def records_to_load(self, completions: Sequence[Completion]) -> tuple[list[Prepare], list[AttemptKey]]:
        """Return the prepares that these completions may run again, and the attempts that they may abort.

        The caller must load the stored records for both before it calls `complete`.
        """
        attempts = []
        for completion in completions:
            if isinstance(completion.call, Lookup):
                attempts += completion.call.attempts
                continue
            ids = (
                answer.transfer.id if isinstance(answer, Posting) else answer.id for answer in _answers(completion)
            )
            rows = filter(None, map(self.outbox.unanswered.get, ids))
            attempts += [row.hold.attempt for row in rows if row.hold]
        return [self._waiting[attempt.key].prepare for attempt in attempts if self.is_waiting(attempt)], attempts

    def backlog_age_us(self, now_us: int) -> int:
        """Return how long the oldest unanswered row in the outbox has been waiting, or 0 if there is none."""
        oldest = next(iter(self.outbox.unanswered.values()), None)
        return max(0, now_us - oldest.at_us) if oldest else 0

    def is_behind(self, now_us: int) -> bool:
        """Return whether the outbox's backlog is so large or so old that the node votes no on new attempts."""
        return len(self.outbox.unanswered) >= BACKLOG_MAX or self.backlog_age_us(now_us) >= BACKLOG_AGE_MAX_US

    # -- the gateway's messages -------------------------------------------------

    def prepare(
        self, prepare: Prepare, *, has_consent: bool, is_replay: bool = False
    ) -> Vote | Contradiction | None:
        """Handle a prepare as `Participant.prepare` does, but first abort any older attempt of the transaction.

        The abort ensures that the older attempt's debit is reversed.
        """
        key = prepare.transaction.key
        if waiting := self._waiting.get(key):
            is_repeated = replace(self._hold_for(prepare), at_us=waiting.hold.at_us) == waiting.hold
            if is_repeated or waiting.hold.epoch > prepare.epoch:
                return None
            # Abort the waiting attempt even if the epoch is the same and only the fields differ, because the
            # gateway would take a yes vote to apply to the new fields.
            self.decide(DecisionMessage(*key, waiting.hold.epoch, commit=False))
        elif (hold := self.ledger.holds.get(key)) is not None and hold.epoch < prepare.epoch:
            self.decide(DecisionMessage(*key, hold.epoch, commit=False))
        return super().prepare(prepare, has_consent=has_consent, is_replay=is_replay)

    def decide(self, message: DecisionMessage) -> Contradiction | None:
        """Handle a decision as `Participant.decide` does, and add the resulting transfers to the outbox."""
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
        # An unanswered debit from before a restart will be reversed in any case, so its attempt cannot continue.
        if outbox.link.stopped or is_behind or debit_of(hold, outbox.link.generation).id in outbox.unanswered:
            return self._vote_no(prepare, Reason.BANK_UNAVAILABLE)
        self._waiting[hold.key] = _Waiting(prepare, hold, self._now_us, outbox.last_number, to_look_up)
        return None

    # -- the ledger's answers ---------------------------------------------------

    def complete(self, completion: Completion) -> None:
        """Handle the completion of a call that `take_calls` returned."""
        call, error, outbox = completion.call, completion.error, self.outbox
        if isinstance(call, Follow):
            outbox.note_result("transfers", error, self._now_us)
            page = [posting for posting in completion.result if isinstance(posting, Posting)]
            for row in outbox.follow(call, None if error else page, self._now_us):
                self._use_answer(row, None)
            return
        self._calls[type(call)] -= 1
        if isinstance(call, Lookup):
            outbox.note_result("accounts", error, self._now_us)
            accounts = {
                account.name: account for account in completion.result if isinstance(account, connector.Account)
            }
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
                self.outbox.stop(
                    f"the ledger has refused transfer {refused} ({refusal}), which it is required to accept"
                )
            return
        attempt = row.hold.attempt
        if not self.is_waiting(attempt):
            # Write a tombstone, so that a repeated prepare cannot receive a yes vote for a debit that was
            # reversed.
            self.decide(DecisionMessage(*attempt.key, attempt.epoch, commit=False))
        elif refusal is not None:
            self._decline(attempt, _PAYERS_REASONS[refusal])
        elif self._vote_now(attempt):
            return
        if refusal is None:
            self._order(on_abort(row.hold, self.outbox.link.generation))

    def _vote_now(self, attempt: AttemptKey) -> bool:
        """Vote on an attempt that the institution's ledger has allowed, and return whether a hold was placed."""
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

    def overdue(self, now_us: int, wait_max_us: int) -> list[AttemptKey]:
        """Return the attempts that have waited ``wait_max_us`` or longer for their debit to be sent.

        Pass them to `shed` after processing the batch's events.
        """
        is_stopped = bool(self.outbox.link.stopped)
        return [
            waiting.hold.attempt
            for waiting in self._waiting.values()
            if not waiting.is_debited and (is_stopped or not 0 <= now_us - waiting.since_us < wait_max_us)
        ]

    def shed(self, attempts: Sequence[AttemptKey]) -> None:
        """Vote no on each of the `overdue` attempts that is still waiting."""
        for attempt in attempts:
            if self.is_waiting(attempt):
                self._decline(attempt, Reason.BANK_UNAVAILABLE)

    def begin_generation(self, generation: str) -> None:
        """Begin a reconciliation.

        The waiting attempts are dropped without a vote, and the gateway declines them when they time out.
        """
        self._waiting.clear()
        self.outbox.begin_generation(generation)

    def take_calls(self) -> list[Call]:
        """Return the calls to the institution's ledger that should be made once this batch is durable."""
        calls: list[Call | None] = [self.outbox.take_follow(self._now_us)]
        if self.outbox.may_call:
            calls += [self._take_transfers(), self._take_lookup()]
        return [call for call in calls if call]

    def take_votes(self) -> list[Vote]:
        """Return the delayed votes on earlier prepares, which should be sent once this batch is durable."""
        votes, self._votes = self._votes, []
        return votes

    def _take_transfers(self) -> list[Transfer]:
        # A debit is added to the outbox only here, when it is about to be sent. An attempt that is aborted earlier
        # therefore has nothing to reverse.
        outbox = self.outbox
        if self._calls[list] >= CALLS_MAX:
            return []
        rows = outbox.unsent()
        for waiting in () if outbox.is_refilling else self._waiting.values():
            if len(rows) == PAGE:
                break
            # A payment may depend on money that an earlier payment credited, so its debit waits for any such
            # credit that is in flight. Credits that were not yet sent go ahead of the debit in this call.
            is_ready = not (waiting.is_debited or waiting.to_look_up)
            if is_ready and not outbox.has_credit(
                waiting.hold.debit_account, waiting.after_number, in_flight=True
            ):
                waiting.is_debited = True
                rows.append(outbox.add(debit_of(waiting.hold, outbox.link.generation), self._now_us, waiting.hold))
        transfers = [row.transfer for row in rows]
        outbox.mark_sent(transfers, is_sent=True)
        self._calls[list] += bool(transfers)
        return transfers

    def _take_lookup(self) -> Lookup | None:
        due = [waiting for waiting in self._waiting.values() if waiting.to_look_up and not waiting.is_called][
            : PAGE // 2
        ]
        if not due or self._calls[Lookup] >= CALLS_MAX:
            return None
        for waiting in due:
            waiting.is_called = True
        self._calls[Lookup] += 1
        return Lookup(
            sorted({name for waiting in due for name in waiting.to_look_up}),
            [waiting.hold.attempt for waiting in due],
        )


def _answers(completion: Completion) -> list[Answer | Posting]:
    return [answer for answer in completion.result if isinstance(answer, Answer | Posting)]


def _check_account(account: connector.Account | None, name: str, hold: Hold) -> Reason:
    is_payer = name == hold.debit_account
    if account is None:
        return Reason.PAYER_ACCOUNT_NOT_FOUND if is_payer else Reason.PAYEE_ACCOUNT_NOT_FOUND
    if account.currency != hold.currency:
        return Reason.CURRENCY_MISMATCH
    if account.status == "active":
        return Reason.NONE
    return _PAYERS_REASONS[f"account_{account.status}"] if is_payer else Reason.PAYEE_CANNOT_RECEIVE
