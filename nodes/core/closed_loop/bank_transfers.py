"""Recognizes the transfers on the statements of a real bank account, so that each is credited at most once.

A bank's own reference may be missing or repeated, and statements overlap. The ID of a transfer is therefore a hash
of the IBAN, the booking date, the direction, the money, the bank's reference, the text, and the transfer's number
among the equal ones on its statement. The ID is the idempotency key of the deposit, so it must never change.

Another export may describe a transfer differently, which gives it another ID. A transfer with an unknown ID is
therefore compared with the *absent* transfers, which are recorded for its date but are not on its statement:

    If the transfer                                                     then it is
    differs from an absent one only by a missing bank reference         that transfer
    shares a bank reference and a member's reference with one           that transfer
    has the amount of an absent one, and is not another member's        a possible duplicate
    has the amount and the bank reference of another member's           a possible duplicate
    may be a part of an absent one, or the sum of several               a possible duplicate
    is anything else                                                    new

A statement that begins in the middle of a day restarts the numbering, so a known ID may belong to a second, equal
transfer. `_continues_day` detects that, unless the statement has nothing else that is new on that day.
"""

import unicodedata
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Sequence
from enum import IntEnum
from functools import lru_cache
from hashlib import sha256
from itertools import accumulate, count

from msgspec import json
from msgspec.structs import replace

from nodes.core.closed_loop.batches import PASSING_REASONS, account_of
from nodes.core.closed_loop.top_up import find_references
from nodes.core.models import Decision, Record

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


class Disposition(IntEnum):
    """Why a credit was dismissed. The values match interbank.v1.TransferDisposition."""

    UNSPECIFIED = 0
    CASH_PAID_IN = 1
    OWN_MONEY = 2
    SENT_BACK = 3
    DEPOSITED_BY_HAND = 4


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

    @property
    def undoes_transfer(self) -> bool:
        """Whether the entry has either of the marks with which banks undo a transfer."""
        return self.is_reversal or self.is_return


class Statement(Record, frozen=True):
    """The entries of the real account ``iban``, which belongs to ``bank``. ``currency`` is the cluster's."""

    iban: str
    bank: str
    currency: str
    entries: Sequence[StatementEntry]


class BankTransfer(Record, frozen=True):
    """A booked credit or reversal. Only the decisions under its `row_id` say whether it has been credited."""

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
    reference: str
    """The member's reference in the text, or an empty string if the text has none or several."""
    account: str = ""
    """The one account that has ``reference``, if there is one. Staff may credit another."""
    is_foreign: bool = False
    """True if ``currency`` is not the cluster's."""
    is_possible_duplicate: bool = False
    is_reversed: bool = False
    """True for a credit and for the reversal that takes it back, once the two have been paired.

    It is also true for a returned payout, which has no other half to wait for.
    """
    is_dismissed: bool = False
    is_open: bool = True
    """False once the transfer is known to be credited or dismissed. It only keeps the unmatched list fast."""
    text: str = ""
    """Personal data, like ``counterparty``. Both are stored only while staff need them to resolve the transfer."""
    counterparty: str = ""
    is_counted: bool = False
    """True if the entry is part of its `RealAccount`'s balance.

    An entry that release 3.1 recorded, or that a step back kept, is counted once an import has contained it.
    """
    credited_sequence: int = 0
    """The sequence number of the committed deposit. It is 0 while the record is open, even after the deposit."""
    disposition: Disposition = Disposition.UNSPECIFIED

    @property
    def signed_minor(self) -> int:
        """The amount by which the entry changes the account's balance."""
        return self.amount_minor if self.is_credit else -self.amount_minor

    @property
    def row_id(self) -> str:
        """The idempotency key of the transfer's deposit (`nodes.core.closed_loop.batches.Row`)."""
        return f"transfer {self.id}"

    @property
    def is_returned_payout(self) -> bool:
        """Whether this is a credit that is marked only as a return. It has the ID of an ordinary credit."""
        return self.is_credit and self.is_reversal and self.is_reversed

    def close(self) -> "BankTransfer":
        """Return the record that remains of a resolved transfer."""
        return replace(self, is_open=False, text="", counterparty="")


def state_of(transfer: BankTransfer, outcome: Decision | None) -> State:
    """Return a transfer's state. ``outcome`` is its committed deposit, or else its latest decline."""
    states = (
        (outcome and outcome.is_committed, State.CREDITED),
        (transfer.is_dismissed, State.DISMISSED),
        (transfer.is_foreign, State.FOREIGN_CURRENCY),
        (transfer.is_reversal, State.REVERSAL),
        (transfer.is_reversed, State.REVERSED),
        (outcome and not is_worth_repeating(outcome), State.DECLINED),
        (outcome and transfer.account and _is_assigned_elsewhere(transfer, outcome), State.DECLINED),
        (transfer.is_possible_duplicate, State.POSSIBLE_DUPLICATE),
        (transfer.account, State.MATCHED),
    )
    return next((state for applies, state in states if applies), State.UNMATCHED)


def is_worth_repeating(deposit: Decision) -> bool:
    """Return whether a deposit was declined only because the bank could not take part."""
    return not deposit.is_committed and deposit.reason in PASSING_REASONS


def may_retry(transfer: BankTransfer, decline: Decision) -> bool:
    """Return whether a new import may credit a transfer whose latest deposit was declined."""
    return state_of(transfer, None) is State.MATCHED and not _is_assigned_elsewhere(transfer, decline)


def _is_assigned_elsewhere(transfer: BankTransfer, deposit: Decision) -> bool:
    return account_of(deposit.transaction) != transfer.account


def state_if_ignored(entry: StatementEntry) -> State | None:
    """Return the state of an entry that is never recorded, or None if the entry is a `BankTransfer`."""
    if not entry.is_booked:
        return State.PENDING
    return None if entry.is_credit or entry.undoes_transfer else State.DEBIT


def identify(statement: Statement, recorded: Collection[BankTransfer]) -> list[BankTransfer | None]:
    """Return the transfer of each entry, or None for an entry that is never recorded. The IDs are distinct.

    ``recorded`` must include the account's recorded transfers of the statement's dates. A recorded transfer is
    returned as it is, unless it is unresolved and the statement shows that it is a returned payout.
    """
    stated = dict(_number_entries(statement))
    positions, earlier = defaultdict(list), defaultdict(list)
    for position, transfer in stated.items():
        positions[_group_of(transfer)].append(position)
    for transfer in recorded:
        earlier[_group_of(transfer)].append(transfer)
    first_date = min((transfer.booking_date for transfer in stated.values()), default="")
    found: dict[int, BankTransfer] = {}
    for group, members in positions.items():
        day = [stated[position] for position in members]
        found.update(zip(members, _compare(day, earlier[group], is_first=group[0] == first_date), strict=True))
    for position, transfer in found.items():
        if transfer.is_open and stated[position].is_returned_payout:
            found[position] = replace(transfer, is_reversal=True, is_reversed=True)
    return [found.get(position) for position in range(len(statement.entries))]


# -- identity -------------------------------------------------------------------


def _fold(text: str) -> str:
    """Remove what differs between exports: case, and the places at which a text is split into lines."""
    return "".join(unicodedata.normalize("NFKC", text).casefold().split())


def _hash(*values: object) -> str:
    return sha256(json.encode(values)).hexdigest()[:32]


def _bank_key(transfer: BankTransfer) -> str:
    return _fold_bank_reference(transfer.bank_reference)


@lru_cache(maxsize=16384)  # Every pair of a day's transfers may be compared.
def _fold_bank_reference(text: str) -> str:
    return "" if (folded := _fold(text)) in _NO_BANK_REFERENCE else folded


def _group_of(transfer: BankTransfer) -> tuple[str, bool, bool, str]:
    is_reversal = transfer.is_reversal and not transfer.is_returned_payout
    return transfer.booking_date, transfer.is_credit, is_reversal, transfer.currency


def _derive_id(transfer: BankTransfer, number: int) -> str:
    content = transfer.amount_minor, _bank_key(transfer), transfer.text_digest
    return _hash(transfer.iban, *_group_of(transfer), *content, number)


def _number_entries(statement: Statement) -> Iterator[tuple[int, BankTransfer]]:
    equals = Counter[str]()
    for position, entry in enumerate(statement.entries):
        if state_if_ignored(entry):
            continue
        references = find_references(entry.text)
        transfer = BankTransfer(
            "",
            statement.iban,
            statement.bank,
            entry.booking_date,
            entry.amount_minor,
            entry.currency,
            entry.is_credit,
            entry.undoes_transfer,
            entry.bank_reference,
            text_digest=_hash(_fold(entry.text)),
            reference=references.pop() if len(references) == 1 else "",
            is_foreign=entry.currency != statement.currency,
            is_reversed=entry.is_credit and entry.is_return and not entry.is_reversal,
            text=entry.text,
            counterparty=entry.counterparty,
        )
        equals[content := _derive_id(transfer, 0)] += 1
        yield position, replace(transfer, id=_derive_id(transfer, equals[content]))


# -- other descriptions of the same transfer --------------------------------------


def _compare(
    stated: Sequence[BankTransfer], recorded: Sequence[BankTransfer], *, is_first: bool
) -> list[BankTransfer]:
    """Apply the module's table to the transfers of one date. ``is_first`` says that the statement begins on it."""
    absent = {transfer.id: transfer for transfer in recorded}
    known = {transfer.id: absent.pop(transfer.id) for transfer in stated if transfer.id in absent}
    for transfer in stated:
        if transfer.id not in known:
            same = next((other for other in absent.values() if _is_same(transfer, other)), None)
            if same:
                known[transfer.id] = absent.pop(same.id)
    new = [transfer for transfer in stated if transfer.id not in known]
    others = [other for other in absent.values() if not (other.is_possible_duplicate and other.is_dismissed)]
    doubtful = _find_doubtful(new, others)
    if is_first and len(doubtful) < len(new) and _continues_day(stated, known.keys(), doubtful, others):
        known |= _renumber(stated, known, recorded)
    return [
        known.get(transfer.id) or replace(transfer, is_possible_duplicate=transfer.id in doubtful)
        for transfer in stated
    ]


def _is_same(one: BankTransfer, other: BankTransfer) -> bool:
    if one.amount_minor != other.amount_minor:
        return False
    if one.text_digest == other.text_digest:
        return bool(_bank_key(one)) != bool(_bank_key(other))
    return bool(one.reference) and one.reference == other.reference and _share_bank_reference(one, other)


def _share_bank_reference(one: BankTransfer, other: BankTransfer) -> bool:
    return one.bank_reference == other.bank_reference and bool(_bank_key(one))


def _may_overlap(one: BankTransfer, other: BankTransfer) -> bool:
    """Return False if the references show that two transfers are different members' money."""
    if one.reference and other.reference and one.reference != other.reference:
        # A batch may show the text of only one of its transfers, and a forger may have replaced the reference.
        return _share_bank_reference(one, other)
    return True


def _find_doubtful(new: Sequence[BankTransfer], absent: Sequence[BankTransfer]) -> set[str]:
    """Return the IDs of the ``new`` transfers whose money may be among the ``absent`` ones."""
    doubtful = set()
    for transfer in new:
        parts = (
            other.amount_minor
            for other in absent
            if other.amount_minor <= transfer.amount_minor and _may_overlap(transfer, other)
        )
        if any(total >= transfer.amount_minor for total in accumulate(parts)):
            doubtful.add(transfer.id)
    # The transfers of a batch follow each other.
    totals = [0, *accumulate(transfer.amount_minor for transfer in new)]
    ends = {total: end for end, total in enumerate(totals)}
    for batch in absent:
        for start, total in enumerate(totals):
            if (end := ends.get(total + batch.amount_minor, 0)) > start + 1:
                run = new[start:end]
                if any(_may_overlap(transfer, batch) for transfer in run):
                    doubtful.update(transfer.id for transfer in run)
    return doubtful


def _continues_day(
    stated: Sequence[BankTransfer],
    known: Collection[str],
    doubtful: Collection[str],
    absent: Sequence[BankTransfer],
) -> bool:
    """Return whether a statement with new transfers seems to begin where an earlier one of that day has ended."""
    overlaps = all(transfer.id in known for transfer in stated[:2])
    absent_minor = sum(transfer.amount_minor for transfer in absent if not transfer.is_possible_duplicate)
    return not overlaps and absent_minor > sum(
        transfer.amount_minor for transfer in stated if transfer.id in doubtful
    )


def _renumber(
    stated: Sequence[BankTransfer], known: dict[str, BankTransfer], recorded: Sequence[BankTransfer]
) -> dict[str, BankTransfer]:
    """Return a possible duplicate for each of the ``known`` transfers that no bank reference confirms.

    It gets the ID that a statement of the whole day would give to a second transfer.
    """
    used, renumbered = {transfer.id for transfer in recorded}, {}
    used.update(transfer.id for transfer in stated if transfer.id not in known)
    for transfer in stated:
        if transfer.id in known and not (_bank_key(transfer) and _bank_key(known[transfer.id])):
            unused = next(found for number in count(1) if (found := _derive_id(transfer, number)) not in used)
            used.add(unused)
            renumbered[transfer.id] = replace(transfer, id=unused, is_possible_duplicate=True)
    return renumbered


# -- reversals ------------------------------------------------------------------


def find_reversed(
    statement: Statement, transfers: Sequence[BankTransfer | None], recorded: Collection[BankTransfer]
) -> set[str]:
    """Pair the reversals with the credits that they seem to take back, and return the IDs of the new pairs.

    ``transfers`` is the result of `identify`. Either half of a pair may be among the ``recorded`` transfers
    instead, and the credit may already have been deposited. An equal bank reference decides, and otherwise the
    last unresolved credit is chosen, so that no more money is credited than the real account has kept.
    """
    stated = [
        replace(transfer, text=entry.text, counterparty=entry.counterparty)
        for transfer, entry in zip(transfers, statement.entries, strict=True)
        if transfer
    ]
    reversals, by_amount, found = list[BankTransfer](), defaultdict[int, list[BankTransfer]](list), set[str]()
    for transfer in {transfer.id: transfer for transfer in (*recorded, *stated)}.values():
        if not (transfer.is_reversed or transfer.is_foreign or (transfer.is_reversal and transfer.is_credit)):
            folded = replace(transfer, counterparty=_fold(transfer.counterparty))
            (reversals if transfer.is_reversal else by_amount[transfer.amount_minor]).append(folded)
    for reversal in reversals:
        ranked = [
            (_share_bank_reference(credit, reversal), credit.is_open, credit.booking_date, position, credit.id)
            for position, credit in enumerate(by_amount[reversal.amount_minor])
            if credit.booking_date <= reversal.booking_date
            and credit.id not in found
            and _have_same_payer(credit, reversal)
        ]
        if ranked:
            found |= {reversal.id, max(ranked)[-1]}
    return found


def _have_same_payer(one: BankTransfer, other: BankTransfer) -> bool:
    if one.reference and other.reference:
        return one.reference == other.reference
    if one.counterparty and other.counterparty:
        return one.counterparty == other.counterparty
    return _share_bank_reference(one, other) or (bool(one.text) and one.text_digest == other.text_digest)
