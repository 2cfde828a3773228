"""Recognizes a batch booking, which one export shows as a sum, and another as the transfers that it combines.

The form that was imported first stays recorded. The other form stands for those records, and changes nothing. In
particular, the parts of a recorded credit are not credited, because staff may have deposited them by hand.
Only two facts pass from the parts of a debit to its sum: that one may be a recall, and that they name payouts.

There is one exception. A sum cannot show that one of its payouts went to the wrong IBAN, so its parts replace it.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Container, Iterable, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from nodes.core.closed_loop.bank_transfers import BankTransfer, bank_key_of, key_of, number_entries


class Regrouped(NamedTuple):
    """A statement's entries in the form in which they are recorded."""

    entries: list[BankTransfer]
    """The entries that the statement has in that form, in order, and then the records of its other entries."""
    replaced: set[int]
    """The positions of those other entries in the statement."""
    payout_ids: dict[str, str]
    """A payout that the parts of a recorded debit name, by the ID of that debit, if it names nothing itself."""
    parts: dict[str, list[BankTransfer]]
    """The statement's parts of each recorded sum, by the ID of that sum."""


def regroup(stated: Sequence[BankTransfer], recorded: Sequence[BankTransfer]) -> Regrouped:
    """Replace the parts of each recorded sum with that sum, and each sum of recorded parts with those parts."""
    spare = Counter[object](map(key_of, recorded))
    batches, unknown = defaultdict[str, list[int]](list), list[int]()
    for index, transfer in enumerate(stated):
        if transfer.batch_id:
            batches[transfer.batch_id].append(index)
        elif not _take(spare, [transfer]):
            unknown.append(index)
    unknown_batches = [batch for batch in batches.values() if not _take(spare, [stated[it] for it in batch])]

    sums, parts_by_sum = defaultdict[object, list[BankTransfer]](list), _find_batches(recorded)
    for record in recorded:
        if not record.batch_id:
            sums[_money_of([record])].append(record)
    records, replaced, payout_ids = list[BankTransfer](), set[int](), dict[str, str]()
    parts_of_sums = dict[str, list[BankTransfer]]()
    for batch in unknown_batches:
        parts = [stated[index] for index in batch]
        candidates = sums[_money_of(parts)]
        if not (whole := next((it for it in candidates if _may_combine(it, parts) and _take(spare, [it])), None)):
            continue
        candidates.remove(whole)
        replaced.update(batch)
        parts_of_sums[whole.id] = parts
        has_recall = not whole.is_credit and any(part.is_reversal for part in parts)
        records.append(replace(whole, is_reversal=whole.is_reversal or has_recall))
        payout_id = max(part.payout_reference for part in parts)
        if payout_id and not (whole.is_credit or whole.payout_reference):
            payout_ids[whole.id] = payout_id
    for index in unknown:
        for parts in parts_by_sum[_money_of([stated[index]])]:
            if _may_combine(stated[index], parts) and _take(spare, parts):
                records += parts
                replaced.add(index)
                break
    entries = [transfer for index, transfer in enumerate(stated) if index not in replaced]
    return Regrouped(entries + [replace(record, id="") for record in records], replaced, payout_ids, parts_of_sums)


def split_sums(
    recorded: Collection[BankTransfer],
    parts_of_sums: Mapping[str, Sequence[BankTransfer]],
    diverted_ids: Container[str],
) -> list[BankTransfer]:
    """Return the records with the parts in place of each sum that contains one of the diverted payouts."""
    records = {record.id: record for record in recorded}
    for sum_id, parts in parts_of_sums.items():
        whole = records.get(sum_id)  # It is not recorded if it came in the same upload.
        if any(part.is_credit for part in parts) or (whole and whole.is_dismissed):
            continue
        if any(part.payout_reference in diverted_ids for part in parts):
            for part in number_entries(parts, records.keys()):
                records[part.id] = replace(part, is_counted=bool(whole and whole.is_counted))
            records.pop(sum_id, None)
    return [*records.values()]


def _find_batches(recorded: Iterable[BankTransfer]) -> defaultdict[object, list[list[BankTransfer]]]:
    """Return the parts of each recorded batch, by their day and their sum."""
    batches = defaultdict[object, list[BankTransfer]](list)
    for record in recorded:
        # The parts that release 3.2 has recorded have only the bank's reference in common.
        if batch_id := record.batch_id or bank_key_of(record):
            batches[record.booking_date, batch_id].append(record)
    by_sum = defaultdict[object, list[list[BankTransfer]]](list)
    for parts in batches.values():
        if len(parts) > 1:
            by_sum[_money_of(parts)].append(parts)
    return by_sum


def _take(spare: Counter[object], transfers: Iterable[BankTransfer]) -> bool:
    """Take a ``spare`` record for each of the transfers, or take none and return False."""
    wanted = Counter(map(key_of, transfers))
    if any(spare[key] < count for key, count in wanted.items()):
        return False
    spare.subtract(wanted)
    return True


def _money_of(transfers: Sequence[BankTransfer]) -> tuple[str, str, int]:
    return transfers[0].booking_date, transfers[0].currency, sum(transfer.signed_minor for transfer in transfers)


def _may_combine(whole: BankTransfer, parts: Sequence[BankTransfer]) -> bool:
    """Return False for a member's top-up, unless all of the parts are hers."""
    return not (whole.is_credit and whole.reference) or all(it.reference == whole.reference for it in parts)
