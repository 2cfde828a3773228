"""The recorded entries of a real bank account, and what becomes of each (`nodes.core.closed_loop.statements`).

An entry's ID is a hash of the IBAN, the booking date, the money, the member's reference, and the entry's number
among those that are equal in all of these. The ID is the idempotency key of the deposit, so the derivation must
never change. Texts and the bank's own references are left out, because they differ between exports.
"""

import unicodedata
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from enum import IntEnum
from hashlib import sha256
from itertools import count
from typing import NamedTuple

from msgspec import json
from msgspec.structs import replace

from nodes.core.funding.batches import PASSING_REASONS, account_of
from nodes.core.models import Decision, Record

ENTRIES_MAX = 50_000
"""The most entries in one upload."""
DEBIT_TEXT_DAYS = 90
"""The days after its booking for which a debit keeps its text, so that staff can explain its month."""

_NO_BANK_REFERENCE = "notprovided", "nonref"


class State(IntEnum):
    """What has become of an entry. The values match interbank.v1.BankTransferState."""

    MATCHED = 1
    CREDITED = 2
    UNMATCHED = 3
    DECLINED = 4
    POSSIBLE_DUPLICATE = 5
    DISMISSED = 6
    DEBIT = 7
    REVERSAL = 8
    PENDING = 9
    FOREIGN_CURRENCY = 10
    REVERSED = 11
    REPEATED = 12
    BEFORE_START = 13
    PAYOUT_SENT = 14
    PAYOUT_RETURNED = 15
    PAYOUT_DIVERTED = 16
    PAYOUT_PAID_TWICE = 17
    PAYOUT_MISMATCH = 18
    LISTED = 19
    ALREADY_RECORDED = 20
    POSSIBLE_RECALL = 21


DEBIT_STATES = State.DEBIT, State.PAYOUT_SENT
"""The debits that need no decision."""
PAYOUT_FAULTS = State.PAYOUT_DIVERTED, State.PAYOUT_PAID_TWICE, State.PAYOUT_MISMATCH


class Disposition(IntEnum):
    """Why a credit was dismissed, or what a debit was. The values match interbank.v1.TransferDisposition."""

    UNSPECIFIED = 0
    CASH_PAID_IN = 1
    OWN_MONEY = 2
    SENT_BACK = 3
    DEPOSITED_BY_HAND = 4
    SETTLEMENT = 5
    OTHER_DEBIT = 6


DEBIT_MARKS = Disposition.SETTLEMENT, Disposition.OTHER_DEBIT


class Answer(NamedTuple):
    """What staff said about an entry when they dismissed it, or when they corrected that."""

    at_us: int
    disposition: Disposition


class StatementEntry(Record, frozen=True):
    """One transfer as a statement describes it. ``booking_date`` is written ``YYYY-MM-DD``."""

    booking_date: str
    amount_minor: int
    currency: str
    is_credit: bool = True
    is_booked: bool = True
    is_reversal: bool = False
    bank_reference: str = ""
    text: str = ""
    counterparty: str = ""
    is_return: bool = False
    reference: str = ""
    """The member's reference in the text, or an empty string if the text has none or several."""
    end_to_end_id: str = ""
    counterparty_iban: str = ""
    file_ids: str = ""
    payout_reference: str = ""
    """The ID of the payout, or else of the payout run, that the entry names."""
    batch_number: int = 0
    """The same number for the transfers of a statement that the bank booked as one entry, and otherwise 0."""
    may_be_recall: bool = False
    """Whether a debit without either mark has the code of a return, or quotes a member's reference."""
    other_references: tuple[str, ...] = ()
    """The members' references that a debit has outside its text."""
    other_ibans: tuple[str, ...] = ()

    @property
    def ibans(self) -> set[str]:
        """The IBANs of all other parties."""
        return {self.counterparty_iban, *self.other_ibans} - {""}

    @property
    def undoes_transfer(self) -> bool:
        """Whether the entry has either of the marks with which banks undo a transfer."""
        return self.is_reversal or self.is_return


class BankTransfer(Record, frozen=True):
    """A booked entry. Only the decisions under its `row_id` say whether it has been credited."""

    id: str
    iban: str
    bank: str
    booking_date: str
    amount_minor: int
    currency: str
    is_credit: bool
    is_reversal: bool
    bank_reference: str
    text_digest: str
    """Marks a *text-keyed* record, whose ID was derived from its text. Only release 3.1 made such records."""
    reference: str
    account: str = ""
    """The one account that has ``reference``, if there is one. Staff may credit another."""
    is_foreign: bool = False
    """True if ``currency`` is not the cluster's."""
    is_possible_duplicate: bool = False
    is_reversed: bool = False
    """True for a credit and for the reversal that takes it back, once the two have been paired."""
    is_dismissed: bool = False
    is_open: bool = True
    """False once the entry is known to be credited or dismissed, and for a debit that needs no attention."""
    text: str = ""
    """Personal data, like ``counterparty``. Both are stored only while staff need them to resolve the transfer.

    An ordinary debit keeps its text for the reconciliation. No debit keeps either beyond `DEBIT_TEXT_DAYS`.
    """
    counterparty: str = ""
    is_counted: bool = False
    """True if the entry is part of its `RealAccount`'s balance.

    A text-keyed record, or one that a step back kept, is counted once an import has contained it.
    """
    credited_sequence: int = 0
    """The sequence number of the committed deposit. It is 0 while the record is open, even after the deposit."""
    disposition: Disposition = Disposition.UNSPECIFIED
    reversal_date: str = ""
    """The booking date of the reversal that has taken this credit back, unless staff had already dismissed it."""
    credit_id: str = ""
    """The ID of the credit that this reversal takes back. Text-keyed pairs lack both fields."""
    payout_reference: str = ""
    """The ID of the payout or of the run that the entry concerns. Such an entry keeps no name and no text."""
    payout_state: int = 0
    """The `State` of an entry with a ``payout_reference`` (`nodes.core.closed_loop.payout_entries`)."""
    has_counterparty_iban: bool = False
    batch_id: str = ""
    """Shared by the transfers that the bank booked as one entry (`nodes.core.closed_loop.batch_bookings`)."""
    is_listed: bool = False
    """True once a credit has been left to staff. They may have sent its money back, so no import credits it."""
    dismissals: str = ""
    """The text form of `answers`, or of `marks`. It is empty for the dismissals of release 3.2 and earlier."""
    may_be_recall: bool = False
    """True for a debit that is no reversal, but about which staff must say whether it takes back a top-up."""
    payer_checksum: str = ""
    """The `checksum_of` the IBAN from which a credit came, if the statement has named it."""

    @property
    def answers(self) -> list[Answer]:
        """The dismissal, and then each correction of its answer. It is empty unless their times are known."""
        return self._parse_answers() if self.is_dismissed else []

    @property
    def marks(self) -> list[Answer]:
        """Each time that staff have said whether a debit is a settlement."""
        return [it for it in self._parse_answers() if it.disposition in DEBIT_MARKS and not self.is_credit]

    def with_marks(self, marks: Sequence[Answer]) -> BankTransfer:
        """Return a debit that is not dismissed, as it is after these marks.

        A mark changes no state, so the debit is still found to be a recall or a payout if it is one.
        """
        return replace(self.with_answers(marks), is_dismissed=False)

    def _parse_answers(self) -> list[Answer]:
        pairs = (text.split(":") for text in self.dismissals.split())
        return [Answer(int(at_us), Disposition(int(disposition))) for at_us, disposition in pairs]

    def with_answers(self, answers: Sequence[Answer]) -> BankTransfer:
        """Return the record as it is after these answers. Without any, it is not dismissed."""
        dismissals = " ".join(f"{answer.at_us}:{answer.disposition:d}" for answer in answers)
        disposition = answers[-1].disposition if answers else Disposition.UNSPECIFIED
        return replace(self, is_dismissed=bool(answers), disposition=disposition, dismissals=dismissals)

    def dismiss(self, at_us: int, disposition: Disposition = Disposition.UNSPECIFIED) -> BankTransfer:
        """Return the dismissed record. If it is already dismissed, a new ``disposition`` is a correction."""
        if self.is_dismissed and disposition in (Disposition.UNSPECIFIED, self.disposition):
            return self
        return self.with_answers([*self.answers, Answer(at_us, disposition)])

    def is_dismissed_after(self, at_us: int) -> bool:
        """Return whether the entry was first dismissed after a time. A dismissal without a time precedes any."""
        return bool(self.answers) and self.answers[0].at_us > at_us

    @property
    def signed_minor(self) -> int:
        """The amount by which the entry changes the account's balance."""
        return self.amount_minor if self.is_credit else -self.amount_minor

    @property
    def row_id(self) -> str:
        """The idempotency key of the transfer's deposit (`nodes.core.funding.batches.Row`)."""
        return f"transfer {self.id}"

    def close(self, outcome: Decision | None = None) -> BankTransfer:
        """Return the record that remains of a resolved entry. ``outcome`` is as for `state_of`."""
        sequence = outcome.sequence if outcome and outcome.is_committed else 0
        text = "" if self.is_credit or self.is_reversal else self.text
        return replace(self, is_open=False, text=text, counterparty="", credited_sequence=sequence)


def state_of(transfer: BankTransfer, outcome: Decision | None) -> State:
    """Return a transfer's state. ``outcome`` is its committed deposit, or else its latest decline.

    The state is not stored, because its facts change independently: a step back can undo a dismissal, and a
    recovery can lose a deposit, and the earlier state must then appear again. The first row that applies wins.
    """
    states = (
        # The entry has been resolved.
        (outcome and outcome.is_committed, State.CREDITED),
        (transfer.is_dismissed, State.DISMISSED),
        # It is no top-up.
        (transfer.payout_state, State(transfer.payout_state or State.PAYOUT_MISMATCH)),
        (not (transfer.is_credit or transfer.is_open), State.DEBIT),
        (transfer.is_foreign, State.FOREIGN_CURRENCY),
        (transfer.is_reversal, State.REVERSAL),
        (transfer.may_be_recall, State.POSSIBLE_RECALL),
        # It is a top-up that waits for staff.
        (transfer.is_reversed, State.REVERSED),
        (outcome and not is_worth_repeating(outcome), State.DECLINED),
        (outcome and transfer.account and _is_assigned_elsewhere(transfer, outcome), State.DECLINED),
        (transfer.is_possible_duplicate, State.POSSIBLE_DUPLICATE),
        (transfer.is_listed and outcome, State.DECLINED),
        (transfer.is_listed and transfer.account, State.LISTED),
        # An import may credit it.
        (transfer.account, State.MATCHED),
    )
    return next((state for applies, state in states if applies), State.UNMATCHED)


def is_worth_repeating(deposit: Decision) -> bool:
    """Return whether a deposit was declined only because the bank could not take part."""
    return not deposit.is_committed and deposit.reason in PASSING_REASONS


def may_retry(transfer: BankTransfer, decline: Decision) -> bool:
    """Return whether only a declined deposit keeps a transfer from the account that its reference names."""
    is_matched = state_of(transfer, None) in (State.MATCHED, State.LISTED)
    return is_matched and not _is_assigned_elsewhere(transfer, decline)


def _is_assigned_elsewhere(transfer: BankTransfer, deposit: Decision) -> bool:
    return account_of(deposit.transaction) != transfer.account


# -- identity -------------------------------------------------------------------


def transfer_of(entry: StatementEntry, iban: str, bank: str, currency: str) -> BankTransfer:
    """Return the record of a booked entry, without an ID. ``currency`` is the cluster's."""
    is_plain_debit = not (entry.is_credit or entry.undoes_transfer or entry.payout_reference)
    may_be_recall = entry.may_be_recall and is_plain_debit and entry.currency == currency
    return BankTransfer(
        "",
        iban,
        bank,
        entry.booking_date,
        entry.amount_minor,
        entry.currency,
        entry.is_credit,
        entry.undoes_transfer,
        entry.bank_reference,
        text_digest="",
        reference=entry.reference,
        is_foreign=entry.currency != currency,
        is_open=entry.is_credit or entry.undoes_transfer or may_be_recall,
        text=entry.text,
        counterparty=entry.counterparty,
        payout_reference=entry.payout_reference,
        has_counterparty_iban=bool(entry.counterparty_iban),
        may_be_recall=may_be_recall,
        payer_checksum=checksum_of(min(entry.ibans), iban) if entry.is_credit and entry.ibans else "",
    )


def checksum_of(payer_iban: str, own_iban: str) -> str:
    """Return 32 bits by which a payer's IBAN is recognized without being stored. They must never change."""
    return digest(own_iban, payer_iban)[:8]


def as_possible_recall(debit: BankTransfer) -> BankTransfer:
    """Return a debit as a question for staff, unless something else explains it, or they have answered."""
    is_explained = debit.is_reversal or debit.is_foreign or debit.payout_reference or debit.dismissals
    return debit if is_explained or debit.is_dismissed else replace(debit, may_be_recall=True, is_open=True)


def key_of(transfer: BankTransfer) -> tuple[str, bool, int, str, str]:
    """Return what equal entries of an account have in common. The member's reference comes last."""
    return transfer.booking_date, transfer.is_credit, transfer.amount_minor, transfer.currency, transfer.reference


def digest(*values: object) -> str:
    """Return the ID that is derived from ``values``."""
    return sha256(json.encode(values)).hexdigest()[:32]


def _fold(text: str) -> str:
    """Remove what differs between exports: case, and the places at which a text is split into lines."""
    return "".join(unicodedata.normalize("NFKC", text).casefold().split())


def bank_key_of(transfer: BankTransfer) -> str:
    """Return the bank's own reference in a form that can be compared, or an empty string if there is none."""
    return "" if (folded := _fold(transfer.bank_reference)) in _NO_BANK_REFERENCE else folded


def pair_entries(stated: Sequence[BankTransfer], recorded: Iterable[BankTransfer]) -> list[BankTransfer]:
    """Replace each of the ``stated`` entries that is known with its record. The new ones remain without IDs.

    For text-keyed records, a missing reference equals any other.
    """
    ranked = sorted(recorded, key=lambda it: (not it.is_counted, it.is_possible_duplicate, it.is_dismissed, it.id))
    if not ranked:
        return list(stated)
    left, known = {transfer.id: transfer for transfer in _counted_first(stated, ranked)}, dict[int, BankTransfer]()

    def pair_by(trait: Callable[[BankTransfer], object]) -> list[BankTransfer]:
        candidates, paired = defaultdict[object, deque[str]](deque), []
        for transfer in left.values():
            candidates[key_of(transfer), trait(transfer)].append(transfer.id)
        for index, transfer in enumerate(stated if left else ()):
            value = "" if index in known else trait(transfer)
            if value != "" and (ids := candidates.get((key_of(transfer), value))):
                known[index] = left.pop(ids.popleft())
                paired.append(transfer)
        return paired

    # These traits never decide how many entries are new, but only which of several equal ones.
    pair_by(lambda transfer: transfer.payout_reference)
    # A return may have the bank's reference and the name of the entry that it undoes.
    pair_by(lambda transfer: (key := bank_key_of(transfer)) and (key, transfer.is_reversal))
    pair_by(bank_key_of)
    pair_by(lambda transfer: (name := _fold(transfer.counterparty)) and (name, transfer.is_reversal))
    pair_by(lambda transfer: _fold(transfer.counterparty))
    guessed = pair_by(lambda transfer: transfer.is_reversal) + pair_by(lambda _: None)
    similar = defaultdict[object, list[BankTransfer]](list)
    for transfer in left.values():
        if transfer.text_digest:
            similar[key_of(transfer)[:-1]].append(transfer)
    for index, transfer in enumerate(stated if similar else ()):
        others = [] if index in known else similar[key_of(transfer)[:-1]]
        if other := next((other for other in others if not (other.reference and transfer.reference)), None):
            known[index] = other
            others.remove(other)
    return [
        _update(known[index], transfer) if index in known else transfer
        for index, transfer in enumerate(doubt_equals(stated, guessed))
    ]


def _counted_first(stated: Sequence[BankTransfer], ranked: Sequence[BankTransfer]) -> Iterator[BankTransfer]:
    """Leave out each record that is not counted, if it could only take the place of an equal one that is."""
    wanted, counted = Counter(map(key_of, stated)), Counter(key_of(it) for it in ranked if it.is_counted)
    for record in ranked:
        key = key_of(record)
        if record.is_counted or record.text_digest or not counted[key]:
            yield record
        elif wanted[key] > counted[key]:
            wanted[key] -= 1
            yield record


def _update(record: BankTransfer, stated: BankTransfer) -> BankTransfer:
    """Mark an unresolved record as a reversal, if only a later export says that it is one."""
    if (
        stated.is_reversal
        and not (record.is_reversal or record.payout_state or record.is_dismissed)
        and (record.is_open or not record.is_credit)
    ):
        return replace(record, is_reversal=True, is_open=True, may_be_recall=False)
    return record


def doubt_equals(transfers: Sequence[BankTransfer], guessed: Iterable[BankTransfer]) -> list[BankTransfer]:
    """Mark the credits without a reference that may have been mistaken for another payer's equal one.

    Nothing shows that the ``guessed`` entries, and not their equals, are the ones that staff have seen before.
    """
    payers = defaultdict[object, set[str]](set)
    for transfer in guessed:
        if transfer.is_credit and not transfer.reference:
            payers[key_of(transfer)].add(_fold(transfer.counterparty))
    return [
        replace(it, is_possible_duplicate=True)
        if not it.reference and key_of(it) in payers and payers[key_of(it)] != {_fold(it.counterparty)}
        else it
        for it in transfers
    ]


def number_entries(transfers: Sequence[BankTransfer], used_ids: Collection[str]) -> list[BankTransfer]:
    """Give each entry without an ID the first one that is free. The order of the export does not matter."""
    numbers, numbered = defaultdict[object, Iterator[int]](lambda: count(1)), list(transfers)
    new = [
        (it.is_reversal, it.payout_reference, _fold(it.counterparty), bank_key_of(it), index)
        for index, it in enumerate(transfers)
        if not it.id
    ]
    for *_, index in sorted(new):
        transfer = transfers[index]
        ids = (digest(transfer.iban, *key_of(transfer), number) for number in numbers[key_of(transfer)])
        numbered[index] = replace(transfer, id=next(found for found in ids if found not in used_ids))
    return numbered


def derive_text_keyed_records(
    entries: Iterable[StatementEntry], iban: str, bank: str, currency: str
) -> Iterator[BankTransfer]:
    """Yield the text-keyed records of a statement's credits, whose IDs stored deposits may still have."""
    equals = Counter[object]()
    for entry in entries:
        if entry.is_booked and entry.is_credit and not entry.undoes_transfer:
            transfer = replace(transfer_of(entry, iban, bank, currency), text_digest=digest(_fold(entry.text)))
            group = iban, entry.booking_date, True, False, entry.currency
            equals[content := (*group, entry.amount_minor, bank_key_of(transfer), transfer.text_digest)] += 1
            yield replace(transfer, id=digest(*content, equals[content]))


# -- reversals ------------------------------------------------------------------


def find_reversed(
    transfers: Iterable[BankTransfer], new_ids: Collection[str], *, is_corrected: bool = False
) -> dict[str, str]:
    """Pair the debits that are reversals with the credits that they seem to take back. Returns the new pairs' IDs.

    A possible duplicate comes last, because its money may not exist. Among the others, an equal bank reference
    decides. Otherwise, a credit that staff have sent back is chosen, or else one that is not deposited, so that no
    more money is credited than the real account has kept. Among those, a credit that is already waiting for staff
    comes before one of the ``new_ids``, which may be the member's next transfer. ``is_corrected`` is as for
    `may_be_phantom`.
    """
    by_amount, pairs = defaultdict[int, list[BankTransfer]](list), dict[str, str]()
    for transfer in transfers:
        if not (transfer.is_reversed or transfer.is_foreign or transfer.payout_state):
            by_amount[transfer.amount_minor].append(transfer)
    for group in by_amount.values():
        if not (reversals := [it for it in group if it.is_reversal and not it.is_credit]):
            continue
        unpaired = {it.id: _with_folded_names(it) for it in group if it.is_credit and not it.is_reversal}
        # An ordinary debit may already be the money that staff sent back.
        repaid_through = max((it.booking_date for it in group if not (it.is_credit or it.is_reversal)), default="")
        for reversal in sorted(map(_with_folded_names, reversals), key=lambda it: (it.booking_date, it.id)):
            ranked = []
            for credit in unpaired.values():
                is_sent_back = (
                    credit.disposition is Disposition.SENT_BACK
                    and credit.booking_date > repaid_through
                    and reversal.reference in ("", credit.reference)
                )
                is_related = is_sent_back or _have_same_payer(credit, reversal)
                if is_related and _may_precede(credit, reversal, is_corrected=is_corrected):
                    is_waiting = credit.is_open and credit.id not in new_ids
                    is_sent_back |= credit.is_dismissed and not credit.disposition  # Release 3.1 did not ask why.
                    rank = _share_bank_reference(credit, reversal), is_sent_back, is_waiting, credit.is_open
                    ranked.append((not credit.is_possible_duplicate, *rank, credit.booking_date, credit.id))
            if ranked:
                pairs[reversal.id] = unpaired.pop(max(ranked)[-1]).id
    return pairs


def may_be_phantom(credit: BankTransfer, others: Iterable[BankTransfer], *, is_corrected: bool) -> bool:
    """Return whether a credit may only repeat another, whose money is in a wallet.

    ``is_corrected`` says that the account has an open correction, so that its balance vouches for no entry.
    """
    if credit.is_possible_duplicate:
        return True
    return is_corrected and any(
        (other.amount_minor, other.is_reversed) == (credit.amount_minor, False)
        and (other.credited_sequence or other.disposition is Disposition.DEPOSITED_BY_HAND)
        and (other.reference == credit.reference or not (other.reference and credit.reference))
        for other in others
    )


def _with_folded_names(transfer: BankTransfer) -> BankTransfer:
    names = {"counterparty": _fold(transfer.counterparty), "text": _fold(transfer.text)}
    return replace(transfer, bank_reference=bank_key_of(transfer), **names)


def _may_precede(credit: BankTransfer, reversal: BankTransfer, *, is_corrected: bool) -> bool:
    # Once staff have dealt with a reversal, a credit that appears later on its day is the member's next transfer,
    # unless the statements have a gap, from which it may come.
    if credit.booking_date == reversal.booking_date:
        return is_corrected or not reversal.is_dismissed
    return credit.booking_date < reversal.booking_date


def _share_bank_reference(one: BankTransfer, other: BankTransfer) -> bool:
    return bool(one.bank_reference) and one.bank_reference == other.bank_reference


def _have_same_payer(one: BankTransfer, other: BankTransfer) -> bool:
    if one.reference and other.reference:
        return one.reference == other.reference
    if one.counterparty and other.counterparty:
        return one.counterparty == other.counterparty
    return _share_bank_reference(one, other) or (bool(one.text) and one.text == other.text)
