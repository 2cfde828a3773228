"""A bank's side of two-phase commit.

The table shows how a bank handles a prepare or a decision, depending on what it has recorded about the
transaction. ``e`` is the epoch of the bank's hold or journal entry, and ``m`` is the epoch of the message.

    ================  ================================  ======================  ==========================
    state             on prepare                        on commit               on abort
    ================  ================================  ======================  ==========================
    none              run the checks; place a hold and  contradiction           record a tombstone
                      vote YES, or record a decline
                      and vote NO
    held, m = e       vote YES again                    post the hold, and      release the hold, and
                                                        record the commit       record a tombstone
    held, m > e       release the old hold, then        contradiction           release the hold, and
                      proceed as for "none"                                     record a tombstone
    held, m < e       do not vote                       contradiction           ignore
    aborted, m = e    repeat the recorded vote          contradiction           ignore
    aborted, m > e    proceed as for "none"             contradiction           record a tombstone
    aborted, m < e    repeat the recorded vote          contradiction           ignore
    committed, m = e  vote COMMITTED                    ignore                  contradiction
    committed, m > e  vote COMMITTED                    contradiction           contradiction
    committed, m < e  vote COMMITTED                    contradiction           ignore
    ================  ================================  ======================  ==========================

A *tombstone* is a journal entry that records an abort, so that a prepare which arrives late cannot place a hold. A
*contradiction* is a message that conflicts with the bank's records. The bank reports it and changes nothing.

Once its YES vote is durable, a bank never ends the attempt on its own. The attempt is *in doubt* (`in_doubt`), and
the bank keeps asking the gateway for the decision. Every check that could decline a transaction runs before the
YES vote, so a commit cannot fail.

A bank checks each follow-on, such as a refund (`nodes.core.follow_ons`), against its own journal, even though the
gateway has already checked it.

tests/unit/nodes/core/test_participant.py tests the table row by row.
"""

from collections.abc import Collection, Mapping

from msgspec.structs import replace

from nodes.core.follow_ons import FollowOns, add_follow_on, check_deadline, check_follow_on
from nodes.core.kinds import (
    ACCOUNT_OPERATIONS,
    APPROVALS,
    BLOCKED_ONLY_BY_CLOSURE,
    ENDINGS,
    NEVER_BLOCKED,
    RELEASES,
)
from nodes.core.ledger import (
    BALANCE_MAX,
    Account,
    AccountStatus,
    Entry,
    Hold,
    Ledger,
    clearing_account,
    paid_in_account,
)
from nodes.core.mandates import ENDS_AT_MAX_US, allowance_key, end_key, started_at
from nodes.core.models import (
    BY_OPERATOR,
    THE_BANK,
    AttemptKey,
    AttemptRecord,
    Contradiction,
    DecisionMessage,
    IdempotencyKey,
    Kind,
    Outcome,
    Prepare,
    Reason,
    Transaction,
    Vote,
    VoteKind,
)

# These aliases save lookups on the path that every payment takes.
_YES, _COMMITTED, _NO_REASON = VoteKind.YES, Outcome.COMMITTED, Reason.NONE
_PAYMENT, _OPEN, _ACTIVE = Kind.PAYMENT, Kind.OPEN, AccountStatus.ACTIVE


class Participant:
    """A bank's state machine, which votes on prepares and applies decisions to the bank's `Ledger`.

    For each batch, load the `missing_accounts` into the ledger's cache and call `start_batch`. Then pass in the
    messages in order of arrival, and call ``ledger.take_changes``. Commit the changes and send the votes as
    described in `nodes.core`.

    If ``has_own_ledger`` is true, the balances are in the institution's own ledger, and this class records only
    the net flow of each account. The subclass in `nodes.core.own_ledger.participant` consults that ledger before
    it votes.

    The bank declines every inflow, of any kind, that would take `Ledger.owed_minor` above ``ceiling_minor``. It
    accepts other transactions even if it is already above that ceiling.
    """

    def __init__(
        self, bank: str, ledger: Ledger, *, has_own_ledger: bool = False, ceiling_minor: int | None = None
    ) -> None:
        self.bank = bank
        self.ceiling_minor = ceiling_minor
        self._has_own_ledger = has_own_ledger
        self.ledger = ledger
        self._recorded: dict[IdempotencyKey, Entry] = {}
        self._follow_ons: dict[IdempotencyKey, FollowOns] = {}
        self._now_us = 0

    def missing_accounts(self, transactions: Collection[Transaction]) -> set[str]:
        """Return the names of this bank's accounts that the transactions need and the ledger has not cached."""
        bank = self.bank
        names = {transaction.payer for transaction in transactions if transaction.payer_bank == bank}
        names |= {transaction.payee for transaction in transactions if transaction.payee_bank == bank}
        return names.difference(self.ledger.accounts, [THE_BANK])

    def start_batch(
        self,
        recorded: Mapping[IdempotencyKey, Entry],
        now_us: int,
        follow_ons: Mapping[IdempotencyKey, FollowOns] = frozendict(),
    ) -> None:
        """Begin a batch, given the current time and the stored records that its messages need.

        ``recorded`` must contain the newest journal entry for each idempotency key and each reference in the
        batch, and ``follow_ons`` must contain the stored follow-ons of each reference.

        For a charge or a termination, also include the entry that granted the mandate and the follow-ons of the
        mandate's `end_key`. For an OPEN, also include the account's opening balance if it was recorded without a
        payment ID, as a roll-forward may do.
        """
        self._recorded, self._follow_ons = dict(recorded), dict(follow_ons)
        self._now_us = now_us

    def in_doubt(self) -> list[AttemptKey]:
        """Return the prepared attempts whose decision has not arrived, oldest first."""
        return [hold.attempt for hold in self.ledger.holds.values()]

    def prepare(
        self, prepare: Prepare, *, has_consent: bool, is_replay: bool = False
    ) -> Vote | Contradiction | None:
        """Handle a prepare (phase one), and return the bank's vote.

        The result is None if a newer epoch already has a hold for the transaction, and a `Contradiction` if the
        prepare repeats a held attempt with different fields.

        ``has_consent`` is the result of the check in `nodes.bank.consent`. If it is false, no hold is placed.

        `cluster recover` sets ``is_replay`` when it replays a transaction that has already committed. Only the
        funds are checked in that case, because an account may have been frozen between the original vote and the
        decision, and the ceiling may have been lowered since.
        """
        key = prepare.transaction.key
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
        return self._vote_first(prepare, has_consent, is_replay)

    def decide(self, message: DecisionMessage) -> Contradiction | None:
        """Handle a decision (phase two).

        A duplicate is ignored. If the decision conflicts with the bank's records, it is not applied, and the
        contradiction is returned.
        """
        key = message.payment_id, message.initiator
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

    def _vote_first(self, prepare: Prepare, has_consent: bool, is_replay: bool) -> Vote | None:  # noqa: PLR0911
        # Check consent first, so that a caller without consent learns nothing about the accounts.
        if not has_consent:
            return self._vote_no(prepare, Reason.NOT_AUTHORIZED)
        transaction, hold, ledger = prepare.transaction, self._hold_for(prepare), self.ledger
        debit, credit = ledger.accounts.get(hold.debit_account), ledger.accounts.get(hold.credit_account)
        if self._has_own_ledger and (reason := _check_managed(hold)):
            return self._vote_no(prepare, reason)
        if (debit := debit or self._new_account(hold.debit_account, hold.currency)) is None:
            return self._vote_no(prepare, Reason.PAYER_ACCOUNT_NOT_FOUND)
        if hold.kind is _OPEN:
            if reason := self._check_opening(hold, credit):
                return self._vote_no(prepare, reason)
            credit = Account(hold.credit_account, hold.currency)
        elif (credit := credit or self._new_account(hold.credit_account, hold.currency)) is None:
            return self._vote_no(prepare, Reason.PAYEE_ACCOUNT_NOT_FOUND)
        is_plain = transaction.kind is _PAYMENT and transaction.reference is None
        is_plain = is_plain and debit.status is credit.status is _ACTIVE and not ledger.closing
        reason = _NO_REASON
        if not (is_plain or is_replay):
            reason = self._check_reference(prepare, hold) or self._check_status(hold, debit, credit)
        if reason := reason or _check_funds(hold, debit, credit, ledger.incoming.get(hold.credit_account, 0)):
            return self._vote_no(prepare, reason)
        if self.ceiling_minor is not None and not is_replay:
            inflow_minor = hold.inflow_minor
            if inflow_minor > 0 and ledger.owed_minor + inflow_minor > self.ceiling_minor:
                return self._vote_no(prepare, Reason.BALANCE_LIMIT_EXCEEDED)
        return self._place(prepare, hold, debit, credit)

    def _new_account(self, name: str, currency: str) -> Account | None:
        """Return a new account if ``name`` is created automatically by its first hold, and otherwise None.

        That applies to the bank's internal accounts, and to customers' accounts in an institution's own ledger.
        """
        if name[:1] == "@":
            return Account(name, currency)
        return Account(name, currency, is_external=True) if self._has_own_ledger else None

    def _place(self, prepare: Prepare, hold: Hold, debit: Account, credit: Account) -> Vote | None:  # noqa: ARG002
        self.ledger.place_hold(hold, debit, credit)
        return Vote(hold.payment_id, hold.initiator, hold.epoch, _YES, _NO_REASON)

    def _check_opening(self, hold: Hold, existing: Account | None) -> Reason:
        ledger = self.ledger
        if ledger.currency not in ("", hold.currency):
            return Reason.CURRENCY_MISMATCH
        if existing is not None:
            # The reason tells the gateway whether the existing account, which a roll-forward may have opened, has
            # the opening balance that the gateway wants.
            entry = self._recorded.get((b"", existing.name))
            is_same = hold.amount_minor == (entry.amount_minor if entry else 0)
            return Reason.ACCOUNT_EXISTS if is_same else Reason.OPENING_BALANCE_DIFFERS
        # An OPEN that is already held may still abort, so a conflict with it is only a temporary failure. All held
        # OPENs must use the same currency, because it becomes the currency of the ledger.
        if (
            hold.credit_account in ledger.opening
            or next(iter(ledger.opening.values()), hold.currency) != hold.currency
        ):
            return Reason.ABORTED_BY_BANK
        return Reason.NONE

    def _check_reference(self, prepare: Prepare, hold: Hold) -> Reason:
        transaction, reference = prepare.transaction, hold.reference
        if reference is None:
            return Reason.NONE
        original, earlier = self._recorded.get(hold.mandate or reference), self._follow_ons.get(reference)
        if hold.kind is not Kind.SETTLEMENT and hold.kind not in APPROVALS:
            accounts = [hold.debit_account, hold.credit_account]
            if hold.kind is Kind.REFUND:
                accounts.reverse()
            # If the original was declined, its entry has no accounts, so it fails this check too.
            if original is None or accounts != [original.debit_account, original.credit_account]:
                return Reason.NOT_AUTHORIZED
        accepted_at_us = prepare.consent.accepted_at_us if prepare.consent else 0
        if hold.kind is Kind.EXPIRY and check_deadline(hold.kind, original, accepted_at_us):
            return Reason.NOT_AUTHORIZED
        if reason := self._check_mandate(hold, original, accepted_at_us) or check_follow_on(
            transaction, original, earlier
        ):
            return reason
        # The gateway holds back a follow-on that could conflict with others in flight. Any conflicting holds must
        # therefore belong to attempts that are still in doubt from an earlier epoch.
        held_minor = self.ledger.referring.get(reference)
        if held_minor and check_follow_on(transaction, original, add_follow_on(earlier, hold.kind, held_minor)):
            return Reason.ABORTED_BY_BANK
        return Reason.NONE

    def _check_mandate(self, hold: Hold, grant: Entry | None, accepted_at_us: int) -> Reason:
        """Check the times in a transaction that grants or charges a mandate.

        A new mandate must start at the time of its approval. A charge must be made while its mandate is in force,
        and must refer to the allowance of the current period.
        """
        if hold.mandate_terms and hold.mandate_terms != started_at(hold.mandate_terms, accepted_at_us):
            return Reason.NOT_AUTHORIZED
        if hold.kind is not Kind.CHARGE:
            return Reason.NONE
        if grant is None or grant.mandate_terms is None or not 0 < accepted_at_us < ENDS_AT_MAX_US:
            return Reason.NOT_AUTHORIZED
        if end_key(grant.key) in self._follow_ons:
            return Reason.MANDATE_REVOKED
        if hold.reference != allowance_key(grant.key, grant.mandate_terms, accepted_at_us):
            return Reason.NOT_AUTHORIZED
        return check_deadline(hold.kind, grant, accepted_at_us)

    def _check_status(self, hold: Hold, debit: Account, credit: Account) -> Reason:
        ledger, kind = self.ledger, hold.kind
        if kind in NEVER_BLOCKED:
            return Reason.NONE
        if debit.status is AccountStatus.CLOSED or debit.name in ledger.closing:
            return Reason.ACCOUNT_CLOSED
        # An operator must be able to take a fraud's money back without letting the suspect pay meanwhile.
        is_reversal = kind is Kind.REFUND and hold.initiator == BY_OPERATOR
        if debit.status is AccountStatus.FROZEN and kind not in BLOCKED_ONLY_BY_CLOSURE and not is_reversal:
            return Reason.ACCOUNT_FROZEN
        if credit.status is not AccountStatus.ACTIVE or credit.name in ledger.closing:
            return Reason.PAYEE_CANNOT_RECEIVE
        # The posted balance includes held and reserved money, so those need no separate check.
        if kind is Kind.CLOSE and (debit.posted or debit.name in ledger.incoming):
            return Reason.ACCOUNT_NOT_EMPTY
        return Reason.NONE

    def _vote_no(self, prepare: Prepare, reason: Reason) -> Vote:
        vote = _vote(prepare, VoteKind.NO, reason)
        self._record_decline(vote, reason)
        return vote

    def _hold_for(self, prepare: Prepare) -> Hold:
        transaction, bank = prepare.transaction, self.bank
        currency = transaction.currency
        debit = (
            transaction.payer
            if transaction.payer_bank == bank
            else clearing_account(transaction.payer_bank, currency)
        )
        credit = (
            transaction.payee
            if transaction.payee_bank == bank
            else clearing_account(transaction.payee_bank, currency)
        )
        return Hold(
            payment_id=transaction.payment_id,
            initiator=transaction.other_initiator or transaction.payer,
            epoch=prepare.epoch,
            debit_account=debit or paid_in_account(currency),
            credit_account=credit or paid_in_account(currency),
            amount_minor=transaction.amount_minor,
            currency=currency,
            at_us=self._now_us,
            kind=transaction.kind,
            reference=transaction.reference,
            expires_at_us=transaction.expires_at_us,
            released_minor=transaction.released_minor,
            mandate=transaction.mandate,
            mandate_terms=transaction.mandate_terms,
        )

    # -- phase two --------------------------------------------------------------

    def _decide_held(self, message: DecisionMessage, hold: Hold) -> Contradiction | None:
        if message.commit:
            if message.epoch != hold.epoch:
                return _contradiction(message, f"held by epoch {hold.epoch}")
            self.ledger.post(hold)
            if reference := hold.reference:
                earlier = self._follow_ons.get(reference)
                self._follow_ons[reference] = add_follow_on(earlier, hold.kind, hold.amount_minor)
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
        """Write a tombstone, so that a prepare which arrives after the abort is answered with ABORTED."""
        self._record_decline(message, Reason.NONE)

    def _record_decline(self, about: AttemptRecord, reason: Reason) -> None:
        sequence = self.ledger.last_sequence + 1
        self._record(
            Entry(
                payment_id=about.payment_id,
                initiator=about.initiator,
                epoch=about.epoch,
                sequence=sequence,
                outcome=Outcome.DECLINED,
                reason=reason,
                at_us=self._now_us,
            )
        )

    def _record(self, entry: Entry) -> None:
        key = entry.payment_id, entry.initiator
        assert key not in self.ledger.holds, "a hold ends before its outcome is recorded"
        # Do not assert that the transaction has no earlier entry. A deposed leader can read its successor's
        # entries until its own commit fails, so an earlier entry does not indicate a bug.
        self._recorded[key] = entry
        self.ledger.record(entry)


def _check_managed(hold: Hold) -> Reason:
    """Decline the account operations that an institution performs directly in its own ledger.

    Accounts in such a ledger do not need to be opened by the gateway, so an OPEN without an amount is told that
    the account exists.
    """
    if hold.kind is _OPEN:
        return Reason.MANAGED_BY_BANK if hold.amount_minor else Reason.ACCOUNT_EXISTS
    return Reason.MANAGED_BY_BANK if hold.kind in ACCOUNT_OPERATIONS else _NO_REASON


def _check_funds(hold: Hold, debit: Account, credit: Account, incoming_minor: int) -> Reason:
    """Return the reason why the hold cannot be placed, or `Reason.NONE` if it can.

    A transaction that has committed once must pass this check again when `cluster recover` replays it to rebuild a
    lost ledger.
    """
    if debit.currency != hold.currency or credit.currency != hold.currency:
        return Reason.CURRENCY_MISMATCH
    if not debit.is_customer or (debit.is_external and hold.kind not in ENDINGS):
        if debit.available - hold.held_minor < -BALANCE_MAX:
            return Reason.BALANCE_LIMIT_EXCEEDED
    elif hold.amount_minor + hold.released_minor > (debit.reserved if hold.kind in ENDINGS else debit.available):
        return Reason.INSUFFICIENT_FUNDS
    if credit.posted + incoming_minor + hold.amount_minor > BALANCE_MAX and hold.kind not in RELEASES:
        return Reason.BALANCE_LIMIT_EXCEEDED
    return _NO_REASON


def _posted_entry(hold: Hold, sequence: int, now_us: int) -> Entry:
    # Some arguments are positional for speed. CPython passes a long list of keyword arguments through a dict,
    # which is several times slower.
    return Entry(
        hold.payment_id,
        hold.initiator,
        hold.epoch,
        sequence,
        _COMMITTED,
        _NO_REASON,
        now_us,
        debit_account=hold.debit_account,
        credit_account=hold.credit_account,
        amount_minor=hold.amount_minor,
        currency=hold.currency,
        held_at_us=hold.at_us,
        kind=hold.kind,
        reference=hold.reference,
        expires_at_us=hold.expires_at_us,
        released_minor=hold.released_minor,
        mandate=hold.mandate,
        mandate_terms=hold.mandate_terms,
    )


def _vote(prepare: Prepare, kind: VoteKind, reason: Reason = Reason.NONE) -> Vote:
    return Vote(*prepare.transaction.key, prepare.epoch, kind, reason)


def _contradiction(message: DecisionMessage, recorded: str) -> Contradiction:
    received = "commit" if message.commit else "abort"
    return Contradiction(message.payment_id, message.initiator, message.epoch, received, recorded)
