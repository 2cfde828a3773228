"""A bank's side of two-phase commit.

The table shows how a bank handles each message, by the state of the payment. ``e`` is the epoch of that
state, and ``m`` the epoch of the message.

    ================  =====================  ====================================================
    state             prepare                decision
    ================  =====================  ====================================================
    none              check; hold and YES,   abort: recorded as a tombstone for a late prepare;
                      or record it and NO    commit: a contradiction
    held, m = e       YES again              commit: post; abort: release; recorded
    held, m > e       release the old hold,  abort: release and record; commit: a contradiction
                      then as for none
    held, m < e       no vote                abort: ignored; commit: a contradiction
    aborted, m = e    the recorded vote      abort: ignored; commit: a contradiction
    aborted, m > e    as for none            abort: recorded; commit: a contradiction
    aborted, m < e    the recorded vote      abort: ignored; commit: a contradiction
    committed, m = e  COMMITTED              commit: ignored; abort: a contradiction
    committed, m > e  COMMITTED              a contradiction
    committed, m < e  COMMITTED              abort: ignored; commit: a contradiction
    ================  =====================  ====================================================

Once its YES is durable, a bank never ends the transaction unilaterally. It keeps asking the gateway about
it (`in_doubt`). Every check that could decline a payment precedes YES, so a commit cannot fail. A
contradiction changes nothing and is reported.

tests/unit/core/test_participant.py tests the table row by row.
"""

from collections.abc import Collection, Mapping

from msgspec.structs import replace

from nodes.core.ledger import BALANCE_MAX, Account, Entry, Hold, Ledger, clearing_account
from nodes.core.models import (
    Contradiction,
    DecisionMessage,
    Outcome,
    Payment,
    PaymentKey,
    Prepare,
    Reason,
    TransactionKey,
    TransactionRecord,
    Vote,
    VoteKind,
)

# In Python 3.11 looking up an enum member costs as much as a function call, and every payment needs these.
# For the same reason, the path of a payment spells out its key instead of using the property.
_YES, _COMMITTED, _NO_REASON = VoteKind.YES, Outcome.COMMITTED, Reason.NONE


class Participant:
    """Votes on prepares and applies decisions to one bank's `Ledger`.

    For each batch, cache the `missing_accounts` in the ledger and call `start_batch`. Then pass in the messages in
    order of arrival, and call ``ledger.take_changes``. Handle the result as `nodes.core` describes.
    """

    def __init__(self, bank: str, ledger: Ledger) -> None:
        self.bank = bank
        self.ledger = ledger
        self._recorded: dict[PaymentKey, Entry] = {}
        self._now_us = 0

    def missing_accounts(self, payments: Collection[Payment]) -> set[str]:
        """Return the names of this bank's accounts that the payments need and the ledger has not cached."""
        bank = self.bank
        names = {payment.payer for payment in payments if payment.payer_bank == bank}
        names |= {payment.payee for payment in payments if payment.payee_bank == bank}
        return names.difference(self.ledger.accounts)

    def start_batch(self, recorded: Mapping[PaymentKey, Entry], now_us: int) -> None:
        """Set the newest stored journal entry for each key in the batch, and the wall-clock time."""
        self._recorded = dict(recorded)
        self._now_us = now_us

    def in_doubt(self) -> list[TransactionKey]:
        """Return the prepared transactions whose decision has not arrived, oldest first."""
        return [hold.transaction for hold in self.ledger.holds.values()]

    def prepare(self, prepare: Prepare, *, is_authorized: bool) -> Vote | Contradiction | None:
        """Vote on a prepare. Return None if a newer epoch already has a hold for the payment.

        ``is_authorized`` is the result of `nodes.bank.authorization`. Without it, no hold is placed.
        """
        key = prepare.payment.payment_id, prepare.payment.payer
        hold = self.ledger.holds.get(key)
        if hold is not None:
            if hold.epoch > prepare.epoch:
                return None
            if hold.epoch == prepare.epoch:
                return self._vote_again(prepare, hold)
            self.ledger.release(hold)
        entry = self._recorded.get(key)
        if entry is not None:
            if entry.outcome is Outcome.COMMITTED:
                return _vote(prepare, VoteKind.COMMITTED)
            if entry.epoch >= prepare.epoch:
                return _vote(prepare, VoteKind.NO if entry.reason else VoteKind.ABORTED, entry.reason)
        return self._vote_first(prepare, is_authorized)

    def decide(self, message: DecisionMessage) -> Contradiction | None:
        """Apply a decision, or return the contradiction that prevents it. A duplicate is ignored."""
        key = message.payment_id, message.payer
        hold = self.ledger.holds.get(key)
        if hold is not None:
            return self._decide_held(message, hold)
        entry = self._recorded.get(key)
        if entry is not None:
            return self._decide_again(message, entry)
        if message.commit:
            return _contradiction(message, "nothing")
        self._record_abort(message)
        return None

    # -- phase one --------------------------------------------------------------

    def _vote_again(self, prepare: Prepare, hold: Hold) -> Vote | Contradiction:
        if replace(self._hold_for(prepare), at_us=hold.at_us) != hold:
            return Contradiction(*hold.key, hold.epoch, "prepare with different fields", "held")
        return _vote(prepare, VoteKind.YES)

    def _vote_first(self, prepare: Prepare, is_authorized: bool) -> Vote:
        # Check this first, so that an unauthorized caller learns nothing about the accounts.
        if not is_authorized:
            return self._vote_no(prepare, Reason.NOT_AUTHORIZED)
        payment, hold, ledger = prepare.payment, self._hold_for(prepare), self.ledger
        debit, credit = ledger.accounts.get(hold.debit_account), ledger.accounts.get(hold.credit_account)
        # A clearing account is created by its first hold.
        if debit is None and payment.payer_bank != self.bank:
            debit = Account(hold.debit_account, hold.currency)
        if credit is None and payment.payee_bank != self.bank:
            credit = Account(hold.credit_account, hold.currency)
        reason = _decline_reason(hold, debit, credit, ledger.incoming.get(hold.credit_account, 0))
        if reason or debit is None or credit is None:
            return self._vote_no(prepare, reason)
        ledger.place_hold(hold, debit, credit)
        return Vote(hold.payment_id, hold.payer, hold.epoch, _YES, _NO_REASON)

    def _vote_no(self, prepare: Prepare, reason: Reason) -> Vote:
        vote = _vote(prepare, VoteKind.NO, reason)
        self._record_decline(vote, reason)
        return vote

    def _hold_for(self, prepare: Prepare) -> Hold:
        payment, bank = prepare.payment, self.bank
        currency = payment.currency
        return Hold(
            payment.payment_id,
            payment.payer,
            prepare.epoch,
            payment.payer if payment.payer_bank == bank else clearing_account(payment.payer_bank, currency),
            payment.payee if payment.payee_bank == bank else clearing_account(payment.payee_bank, currency),
            payment.amount_minor,
            currency,
            self._now_us,
            payment.kind,
            payment.reference,
        )

    # -- phase two --------------------------------------------------------------

    def _decide_held(self, message: DecisionMessage, hold: Hold) -> Contradiction | None:
        if message.commit:
            if message.epoch != hold.epoch:
                return _contradiction(message, f"held by epoch {hold.epoch}")
            self.ledger.post(hold)
            self._record(_posted_entry(hold, self.ledger.last_sequence + 1, self._now_us))
        elif message.epoch >= hold.epoch:
            self.ledger.release(hold)
            self._record_abort(message)
        return None

    def _decide_again(self, message: DecisionMessage, entry: Entry) -> Contradiction | None:
        if entry.outcome is Outcome.COMMITTED:
            is_duplicate = message.commit and message.epoch == entry.epoch
            is_old_abort = not message.commit and message.epoch < entry.epoch
            if is_duplicate or is_old_abort:
                return None
            return _contradiction(message, f"committed in epoch {entry.epoch}")
        if message.commit:
            return _contradiction(message, f"aborted in epoch {entry.epoch}")
        if message.epoch > entry.epoch:
            self._record_abort(message)
        return None

    def _record_abort(self, message: DecisionMessage) -> None:
        """Write a tombstone, so that a late prepare is answered with the abort."""
        self._record_decline(message, Reason.NONE)

    def _record_decline(self, about: TransactionRecord, reason: Reason) -> None:
        sequence = self.ledger.last_sequence + 1
        self._record(Entry(*about.key, about.epoch, sequence, Outcome.DECLINED, reason, self._now_us))

    def _record(self, entry: Entry) -> None:
        self._recorded[entry.payment_id, entry.payer] = entry
        self.ledger.record(entry)


def _decline_reason(hold: Hold, debit: Account | None, credit: Account | None, incoming_minor: int) -> Reason:
    """Return why the hold cannot be placed, or `Reason.NONE` if it can.

    A payment that once committed must pass again: `nodes.recovery` replays it to rebuild a lost ledger.
    """
    if debit is None:
        return Reason.PAYER_ACCOUNT_NOT_FOUND
    if credit is None:
        return Reason.PAYEE_ACCOUNT_NOT_FOUND
    if debit.currency != hold.currency or credit.currency != hold.currency:
        return Reason.CURRENCY_MISMATCH
    floor = 0 if debit.is_customer else -BALANCE_MAX
    if debit.available - hold.amount_minor < floor:
        return Reason.INSUFFICIENT_FUNDS if debit.is_customer else Reason.BALANCE_LIMIT_EXCEEDED
    if credit.posted + incoming_minor + hold.amount_minor > BALANCE_MAX:
        return Reason.BALANCE_LIMIT_EXCEEDED
    return _NO_REASON


def _posted_entry(hold: Hold, sequence: int, now_us: int) -> Entry:
    return Entry(
        hold.payment_id,
        hold.payer,
        hold.epoch,
        sequence,
        _COMMITTED,
        _NO_REASON,
        now_us,
        hold.debit_account,
        hold.credit_account,
        hold.amount_minor,
        hold.currency,
        hold.at_us,
        hold.kind,
        hold.reference,
    )


def _vote(prepare: Prepare, kind: VoteKind, reason: Reason = Reason.NONE) -> Vote:
    return Vote(*prepare.payment.key, prepare.epoch, kind, reason)


def _contradiction(message: DecisionMessage, recorded: str) -> Contradiction:
    received = "commit" if message.commit else "abort"
    return Contradiction(message.payment_id, message.payer, message.epoch, received, recorded)
