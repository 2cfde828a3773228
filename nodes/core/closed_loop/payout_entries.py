"""Matches the entries of a real account with the payouts that they send or return.

An entry names a payout by its end-to-end ID, or a run by its message ID. A debit that names nothing belongs to a
run if it equals what that run, and no other, has yet to pay. A return that names nothing belongs to the only
recent payout with its exact amount and, if it has one, its IBAN. Each entry gets the first state that applies:

    If the entry                                                      then it is
    is a debit to another IBAN than that of its payout                PAYOUT_DIVERTED, for good
    is a debit of exactly the payouts that are waiting for one        PAYOUT_SENT, and marks them
    is a debit of the whole file, or of payouts that are not waiting  PAYOUT_PAID_TWICE, and marks any that are
    is the first credit for a payout, less at most the bank's fee     PAYOUT_RETURNED, and marks it
    is anything else that names a payout or a run, even a lost one    PAYOUT_MISMATCH

Anybody can quote an end-to-end ID, and a returned payout is put back in full. A smaller credit therefore counts
only if the bank itself has marked it as a return, and has kept at most half of the amount, up to `_FEE_MAX_MINOR`.

Matching an entry again changes nothing unless its payouts have changed. A recovery may keep a mark and lose its
entry, so a mark stands in the way of another entry only while its own entry is recorded.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from datetime import tzinfo
from typing import NamedTuple

from msgspec.structs import replace

from nodes.core.closed_loop.bank_transfers import BankTransfer, State, StatementEntry
from nodes.core.closed_loop.payout_evidence import day_of
from nodes.core.closed_loop.payouts import Payout, PayoutResolution, PayoutRun, PayoutState, downloads_of, state_of
from nodes.core.closed_loop.real_account import add_days

_DAYS_MAX = 60
"""The most days between a run's last download and an entry that belongs to the run without naming it."""
_FEE_MAX_MINOR = 5_000
_AT_THE_BANK = PayoutState.OPEN, PayoutState.SENT, PayoutState.RETURNED, PayoutState.IN_DOUBT
_NOT_SENT = PayoutResolution.PUT_BACK, PayoutResolution.PAID_BY_HAND, PayoutResolution.BANK_DID_NOT_PAY
_UNRESOLVED = PayoutState.RETURNED, PayoutState.IN_DOUBT


class Run(NamedTuple):
    """A sealed run. An entry that does not name it must be booked between the two dates, inclusive."""

    id: str
    message_id: str
    first_date: str
    last_date: str

    @classmethod
    def of(cls, run: PayoutRun, zone: tzinfo) -> Run:
        """Return what matching needs of a run. No date lies between those of a run that was never downloaded."""
        last_date = add_days(day_of(downloads_of(run)[-1].at_us, zone), _DAYS_MAX) if run.downloads else ""
        return cls(run.id, run.message_id, day_of(run.sealed_at_us, zone), last_date)

    def covers(self, transfer: BankTransfer) -> bool:
        """Return whether an entry may belong to the run without naming it."""
        return self.first_date <= transfer.booking_date <= self.last_date


def may_concern_payouts(transfer: BankTransfer, entry: StatementEntry | None) -> bool:
    """Return whether an entry is worth matching. Pass no credit that has been deposited."""
    if transfer.is_credit and transfer.is_dismissed:
        return False
    is_named = bool(transfer.payout_reference or (entry and entry.payout_reference))
    is_excluded = transfer.is_foreign or transfer.may_be_recall  # An equal amount must not answer for staff.
    return is_named or (not is_excluded and transfer.is_credit == transfer.is_reversal)


def name_entry(transfer: BankTransfer, entry: StatementEntry | None, runs: Iterable[Run]) -> str:
    """Return the ID of the payout or of the run that an entry names, or an empty string."""
    if transfer.payout_reference or not entry:
        return transfer.payout_reference
    if entry.payout_reference:
        return entry.payout_reference
    text = "".join(f"{entry.file_ids}/{entry.end_to_end_id}/{entry.text}".split()).upper()
    return next((run.id for run in runs if run.message_id and run.message_id.upper() in text), "")


def match_payouts(
    transfers: Sequence[BankTransfer],
    entries: Mapping[str, StatementEntry],
    runs: Collection[Run],
    payouts: Mapping[str, Payout],
    references: Mapping[str, str],
    owners: Mapping[str, str] = {},
) -> tuple[list[BankTransfer], list[Payout]]:
    """Apply the module's table to one bank's ``transfers``, and return the records that change.

    ``entries`` has the statement's entry of each transfer that is being uploaded. ``payouts`` must include those
    that the transfers name, and all payouts of the ``runs`` that they name or that cover them. ``references``
    has the ``payout_reference`` of each recorded entry that has marked one of them. All three are keyed by ID.
    ``owners`` has the account of each IBAN, for the debits that name an unknown payout or run.
    """
    named = {transfer.id: name_entry(transfer, entries.get(transfer.id), runs) for transfer in transfers}
    matcher, changed = _Matcher(runs, payouts, {**references, **named}, owners), []

    def order(transfer: BankTransfer) -> tuple[object, ...]:
        # A return shows that a debit was real, even if staff have put its payout back before they saw either.
        # The entries that name a payout come next, because they leave less to guess about the others.
        name = named[transfer.id]
        return not transfer.is_credit, name not in payouts, not name, transfer.booking_date, transfer.id

    for transfer in sorted(transfers, key=order):
        entry, name = entries.get(transfer.id), named[transfer.id]
        iban = entry.counterparty_iban if entry and entry.payout_reference in ("", name) else ""
        match = matcher.match_credit if transfer.is_credit else matcher.match_debit
        if (matched := match(transfer, name, iban)) != transfer:
            changed.append(matched)
    return changed, [payout for payout in matcher.payouts.values() if payout != payouts[payout.id]]


class _Matcher:
    """The payouts, which change as the entries are matched.

    A ``reference`` is the ID of a payout or of a run, and its ``group`` are the payouts that it names.
    """

    def __init__(
        self,
        runs: Collection[Run],
        payouts: Mapping[str, Payout],
        references: dict[str, str],
        owners: Mapping[str, str],
    ) -> None:
        self.payouts = {key: payout for key, payout in payouts.items() if not payout.left_out}
        self._runs = {run.id: run for run in runs}
        self._references = references
        self._owners = owners
        self._ids_by_run = defaultdict[str, list[str]](list)
        for payout in self.payouts.values():
            self._ids_by_run[payout.run_id].append(payout.id)

    # -- debits -----------------------------------------------------------------

    def match_debit(self, debit: BankTransfer, reference: str, iban: str) -> BankTransfer:
        reference = reference or self._guess_run(debit, iban)
        if not reference or debit.payout_state == State.PAYOUT_DIVERTED:
            return debit
        group = self._group(reference)
        if not group:
            unknown = self._record(debit, reference, State.PAYOUT_MISMATCH)
            return replace(unknown, account=self._owners.get(iban, debit.account))
        self._update([it for it in group if it.sent_entry_id == debit.id], sent_date="", sent_entry_id="")
        state, sent = self._judge_debit(debit, group, iban)
        self._update(sent, sent_date=debit.booking_date, sent_entry_id=debit.id)
        return self._record(debit, reference, state)

    def _judge_debit(self, debit: BankTransfer, group: list[Payout], iban: str) -> tuple[State, list[Payout]]:
        """Return the state of a debit, and the payouts that it marks as sent."""
        if iban and all(payout.iban not in ("", iban) for payout in group):
            return State.PAYOUT_DIVERTED, []
        if debit.is_foreign:
            return State.PAYOUT_MISMATCH, []
        # A recall repeats its sender's text, which can quote a payout, so a reversal never sends one.
        due = [] if debit.is_reversal else [payout for payout in group if self._awaits(payout, debit)]
        if due and debit.amount_minor == _total(due):
            # The mark stops a resolution that has just begun, unless that has already moved the money.
            is_contested = any(it.pending_resolution in _NOT_SENT and not it.returned_date for it in due)
            return State.PAYOUT_PAID_TWICE if is_contested else State.PAYOUT_SENT, due
        if self._pays_file(debit, group):
            return State.PAYOUT_PAID_TWICE, due
        return State.PAYOUT_MISMATCH, []

    def _guess_run(self, debit: BankTransfer, iban: str) -> str:
        """Return the only run that a debit without a name pays or, failing that, pays again."""
        exact, repeated = [], []
        for run in self._runs.values():
            # Only a run with a single payout can be booked with the IBAN of a payee.
            may_have_iban = bool(iban) and len(self._ids_by_run[run.id]) == 1
            if not run.covers(debit) or (debit.has_counterparty_iban and not may_have_iban):
                continue
            group = self._group(run.id)
            due = [payout for payout in group if self._awaits(payout, debit)]
            # Once a debit has marked a run, a fee could be mistaken for the last payout that is open.
            if due and debit.amount_minor == _total(due) and not self._sent(group):
                exact.append(run.id)
            elif self._pays_file(debit, group):
                repeated.append(run.id)
        candidates = exact or repeated
        return candidates[0] if len(candidates) == 1 else ""

    def _awaits(self, payout: Payout, debit: BankTransfer) -> bool:
        """Return whether a payout may be sent by this debit, because no other one has sent it."""
        is_expected = bool(payout.returned_date) or state_of(payout) in _AT_THE_BANK
        is_sent_by_other = payout.sent_entry_id != debit.id and self._is_marked_by(payout.sent_entry_id, payout)
        return is_expected and not is_sent_by_other

    def _pays_file(self, debit: BankTransfer, group: Sequence[Payout]) -> bool:
        """Return whether a debit equals all payouts of a group, or all that the bank has sent."""
        sent = self._sent(group)
        return any(debit.amount_minor == _total(payouts) for payouts in (group, sent) if payouts)

    # -- credits ----------------------------------------------------------------

    def match_credit(self, credit: BankTransfer, reference: str, iban: str) -> BankTransfer:
        group = self._group(reference)
        if reference in self._runs:
            group = self._sent(group) or group
        is_part_of_run = reference in self._runs and credit.amount_minor != _total(group)
        if not reference or is_part_of_run:
            group = self._guess_returned(credit, reference, iban)
            if len(group) != 1:
                return self._record(credit, reference, State.PAYOUT_MISMATCH) if reference else credit
            reference = group[0].id
        if not self._returns(credit, group):
            return self._record(credit, reference, State.PAYOUT_MISMATCH)
        self._update(group, returned_date=credit.booking_date, return_entry_id=credit.id)
        return self._record(credit, reference, State.PAYOUT_RETURNED)

    def _returns(self, credit: BankTransfer, group: Sequence[Payout]) -> bool:
        """Return whether a credit brings back a whole group of payouts, apart from the bank's fee."""
        if credit.is_foreign or not group:
            return False
        fee_max_minor = min(credit.amount_minor, _FEE_MAX_MINOR) if credit.is_reversal else 0
        if not 0 <= _total(group) - credit.amount_minor <= fee_max_minor:
            return False
        is_first = all(self._may_return(payout, credit) for payout in group)
        return is_first or all(payout.return_entry_id == credit.id for payout in group)

    def _guess_returned(self, credit: BankTransfer, run_id: str, iban: str) -> list[Payout]:
        """Return the payouts of which a return without an end-to-end ID may be one."""
        if not iban and (credit.reference or credit.has_counterparty_iban):
            return []  # It may be a top-up that staff have sent back.
        run_ids = [run_id] if run_id else [run.id for run in self._runs.values() if run.covers(credit)]
        found = []
        for payout in (payout for key in run_ids for payout in self._group(key)):
            is_alike = payout.amount_minor == credit.amount_minor and iban in ("", payout.iban)
            is_expected = state_of(payout) in _AT_THE_BANK or payout.return_entry_id == credit.id
            if is_alike and is_expected and self._may_return(payout, credit):
                found.append(payout)
        return found

    def _may_return(self, payout: Payout, credit: BankTransfer) -> bool:
        # What comes back after a payment by hand may be that payment, which leaves its owner unpaid.
        is_other = payout.return_entry_id != credit.id and self._is_marked_by(payout.return_entry_id, payout)
        return not is_other and state_of(payout) is not PayoutState.PAID_BY_HAND

    # -- the records ------------------------------------------------------------

    def _group(self, reference: str) -> list[Payout]:
        """Return the payouts that a reference names, if they are in a file."""
        if not reference:
            return []
        ids = [reference] if reference in self.payouts else self._ids_by_run[reference]
        found = (self.payouts[key] for key in ids)
        return [payout for payout in found if payout.run_id in self._runs or payout.is_in_doubt]

    def _is_marked_by(self, entry_id: str, payout: Payout) -> bool:
        """Return whether the entry that has marked a payout is still recorded, and still names it."""
        return self._references.get(entry_id) in (payout.id, payout.run_id or payout.id)

    def _sent(self, group: Iterable[Payout]) -> list[Payout]:
        return [payout for payout in group if self._is_marked_by(payout.sent_entry_id, payout)]

    def _update(self, payouts: Iterable[Payout], **fields: str) -> None:
        self.payouts |= {payout.id: replace(payout, **fields) for payout in payouts}

    def _record(self, transfer: BankTransfer, reference: str, state: State) -> BankTransfer:
        """Return an entry with its state. A dismissal applies only to the state that staff have seen."""
        self._references[transfer.id] = reference
        group = self._group(reference)
        is_dismissed = transfer.is_dismissed and state == transfer.payout_state
        if state is State.PAYOUT_RETURNED:
            is_open = any(state_of(payout) in _UNRESOLVED for payout in group)
        else:
            is_open = state is not State.PAYOUT_SENT and not is_dismissed
        return replace(
            transfer,
            payout_reference=reference,
            payout_state=int(state),
            account=group[0].account if len(group) == 1 else "",
            is_open=is_open,
            is_dismissed=is_dismissed,
            text="",
            counterparty="",
        )


def _total(payouts: Iterable[Payout]) -> int:
    return sum(payout.amount_minor for payout in payouts)
