"""Finds the new credits that could be recorded ones to which the bank has given another date.

The balance normally reveals a moved entry, but other entries can hide it: a debit that has moved with it, or an
equal credit on a skipped day. A new credit is therefore doubted if it has the amount and the member's reference of
a recorded credit whose date the upload does not confirm. That is a credit:

- on a day of the upload, which lacks it;
- after the last day of the new credit's part, unless the upload has it;
- on any other day, if days may be missing before that part.

Members repeat their top-ups, so in the last two cases, two different references of the bank settle the doubt.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from typing import NamedTuple

from nodes.core.closed_loop.bank_transfers import BankTransfer, bank_key_of


class NewCredits(NamedTuple):
    """The new credits of one part of an upload."""

    credits: list[BankTransfer]
    part_ids: set[str]
    """The IDs of all entries of the part."""
    last_date: str
    follows_gap: bool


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
        if part.follows_gap:
            unconfirmed = [record for record in records if record.id not in part.part_ids]
        else:
            unconfirmed = [record for record in elsewhere if record.booking_date > part.last_date]
        bank_keys = defaultdict[object, set[str]](set)
        for record in unconfirmed:
            bank_keys[_undated(record)].add(bank_key_of(record))
        for credit in part.credits:
            if _undated(credit) in lacked or _may_be_among(bank_key_of(credit), bank_keys[_undated(credit)]):
                yield credit.id


def _undated(transfer: BankTransfer) -> tuple[int, str, str]:
    return transfer.signed_minor, transfer.currency, transfer.reference


def _may_be_among(bank_key: str, others: Collection[str]) -> bool:
    if not bank_key:
        return bool(others)
    return bank_key in others or "" in others
