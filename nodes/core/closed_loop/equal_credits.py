"""Finds the new credits that could be recorded ones to which the bank has given another date.

The balance normally reveals a moved entry, but other entries can hide it: a debit that has moved with it, or an
equal credit on a skipped day. So can a correction that was made before the entry reappeared. A new credit is
therefore doubted if it has the amount and the member's reference of a recorded credit whose date the upload does
not confirm. That is a credit:

- on a day of the upload, which lacks it;
- after the last day of the new credit's part, unless the upload has it;
- outside that part, and before days that are missing, or before a recent correction that still stands.

Members repeat their top-ups, so in the last two cases, two different references of the bank settle the doubt.

Many banks issue no statement for a day without entries, so days that may merely have been skipped are common. A
credit that has moved across such a day, on which an equal amount arrived, leaves the same statements as a repeated
top-up. It is therefore doubted only if it has the same reference of the bank or, without references, follows the
recorded credit sooner than a weekly top-up would.

The balance cannot reveal the move of a credit that no statement has counted, such as one that a step back has
kept. An equal credit is doubted if it has the same reference of the bank or, without references, is close in date.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from typing import NamedTuple

from nodes.core.closed_loop.bank_transfers import BankTransfer, bank_key_of
from nodes.core.closed_loop.real_account import Correction, RealAccount, add_days
from nodes.core.closed_loop.statement_parts import Part

RECENT_DAYS = 90
"""For how long a correction, a skipped day or an uncounted credit holds up repeated top-ups."""
_MOVED_DAYS = 14
"""How far a bank may move a credit that has no reference of its own. A monthly top-up is further from the last."""
_CROSSED_DAYS = 5
"""The same across a skipped day. Weekly top-ups are six days apart if a holiday has delayed the first."""


class NewCredits(NamedTuple):
    """The new credits of one part of an upload."""

    credits: list[BankTransfer]
    part_ids: set[str]
    """The IDs of all entries of the part."""
    last_date: str
    unconfirmed_through: str
    """The last of the earlier days that the part's opening balance does not confirm, or an empty string."""
    skipped_through: str
    """The result of `find_skipped_through`."""
    counted_from: str
    """The account's first day, or an empty string if the part has no balances."""


def find_skipped_through(part: Part, account: RealAccount | None) -> str:
    """Return the latest day that an import has perhaps skipped, if it is recent, or else an empty string."""
    if account and account.skipped_through >= add_days(part.days[0], -RECENT_DAYS):
        return account.skipped_through
    return ""


def find_unconfirmed_through(part: Part, corrections: Iterable[Correction]) -> str:
    """Return the date of the latest correction that may have absorbed a credit which ``part`` has again."""
    first, last = part.days
    since = add_days(first, -RECENT_DAYS)
    dates = (it.booking_date for it in corrections if not it.is_filled and since <= it.booking_date <= last)
    return max(dates, default="")


def find_doubted(
    parts: Iterable[NewCredits],
    records: Collection[BankTransfer],
    uploaded_ids: Collection[str],
    missing: Iterable[BankTransfer],
) -> Iterator[str]:
    """Yield the IDs of the doubted credits. ``missing`` are the ``records`` of the upload's days that it lacks."""
    lacked = set(map(_undated, missing))
    elsewhere = [record for record in records if record.id not in uploaded_ids]
    for part in parts:
        unconfirmed = [record for record in elsewhere if record.booking_date > part.last_date]
        if through := part.unconfirmed_through:
            unconfirmed += [it for it in records if it.booking_date <= through and it.id not in part.part_ids]
        bank_keys = defaultdict[object, set[str]](set)
        for record in unconfirmed:
            bank_keys[_undated(record)].add(bank_key_of(record))
        before_gap = defaultdict[object, list[BankTransfer]](list)
        for record in records:
            if record.booking_date <= part.skipped_through and record.id not in part.part_ids:
                before_gap[_undated(record)].append(record)
        uncounted = defaultdict[object, list[BankTransfer]](list)
        for record in elsewhere:
            if "" < part.counted_from <= record.booking_date and not (record.is_counted or record.text_digest):
                uncounted[_undated(record)].append(record)
        for credit in part.credits:
            undated, bank_key = _undated(credit), bank_key_of(credit)
            days = _CROSSED_DAYS if credit.booking_date > part.skipped_through else None
            has_moved = any(_may_have_moved(it, credit, days) for it in before_gap[undated])
            has_moved |= any(_may_have_moved(it, credit, _MOVED_DAYS) for it in uncounted[undated])
            if has_moved or undated in lacked or _may_be_among(bank_key, bank_keys[undated]):
                yield credit.id


def _undated(transfer: BankTransfer) -> tuple[int, str, str]:
    return transfer.signed_minor, transfer.currency, transfer.reference


def _may_have_moved(record: BankTransfer, credit: BankTransfer, days: int | None) -> bool:
    """Return whether the bank's references are equal or, without them, whether the dates are within ``days``."""
    old_key, new_key = bank_key_of(record), bank_key_of(credit)
    if old_key and new_key:
        return old_key == new_key
    return days is not None and credit.booking_date <= add_days(record.booking_date, days)


def _may_be_among(bank_key: str, others: Collection[str]) -> bool:
    if not bank_key:
        return bool(others)
    return bank_key in others or "" in others
