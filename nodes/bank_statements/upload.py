"""Makes one statement of the files that staff chose, whatever their names and their order are."""

from collections import Counter, defaultdict
from collections.abc import Iterable
from itertools import accumulate, groupby

from interbank.sanitize import quote
from interbank.v1.bank_statement_pb2 import BankStatement, BankStatementEntry
from nodes.bank_statements.archives import File, unpack
from nodes.bank_statements.camt import PARTS_MAX, Part, read_file
from nodes.core.closed_loop.bank_transfers import ENTRIES_MAX


def read_upload(files: Iterable[File]) -> BankStatement:
    """Return the content of camt.053 files, camt.052 files and ZIP files of them, which describe one account.

    The ``parts`` are in the order of time. A statement that was given twice appears once, and so does one that has
    several pages. For an account without an IBAN, ``iban`` is the bank's own account number.

    Raises `ValueError` with a message that names the file, for the person who chose it.
    """
    parts = _read_parts(files)
    statement = BankStatement(iban=parts[0].account)
    for part in _join_interim(_sort(_join_pages(parts))):
        statement.entries.extend(part.entries)
        message = statement.parts.add(name=part.name, entry_count=len(part.entries))
        message.opening_date, message.closing_date = _period(part)
        message.sequence_number, message.from_date = part.sequence_number, part.from_day
        message.previous_closing_date = part.previous_closing_day
        if part.opening:
            message.opening_balance_minor, message.currency = part.opening.amount_minor, part.opening.currency
        if part.closing:
            message.closing_balance_minor, message.currency = part.closing.amount_minor, part.closing.currency
    return statement


def _read_parts(files: Iterable[File]) -> list[Part]:
    """Return the distinct statements of the ``files``."""
    parts, count, entry_count = dict[object, Part](), 0, 0
    for name, content in unpack(files):
        try:
            found = read_file(name, content, ENTRIES_MAX - entry_count)
        except ValueError as error:
            raise ValueError(f"{name}: {error}") from None
        if (count := count + len(found)) > PARTS_MAX:
            raise ValueError(f"{name}: there are more than {PARTS_MAX:,} statements; import fewer days at a time")
        for part in found:
            entry_count += len(part.entries)
            if (first := next(iter(parts.values()), part)).account != part.account:
                raise ValueError(
                    f"the upload contains several accounts, {quote(first.account)} in {first.name} and"
                    f" {quote(part.account)} in {part.name}; import one account at a time"
                )
            entries = tuple(entry.SerializeToString() for entry in part.entries)
            parts.setdefault((part.id, part.page, part.opening, part.closing, entries), part)
    if not parts:
        raise ValueError("choose a file")
    return list(parts.values())


def _join_pages(parts: list[Part]) -> list[Part]:
    """Join the numbered pages of each statement, of which only the first and the last may have a balance."""
    by_id, joined = defaultdict[str, list[Part]](list), []
    for part in sorted(parts, key=lambda part: part.page):
        by_id[part.id].append(part)
    for pages in by_id.values():
        if [part.page for part in pages] == list(range(1, len(pages) + 1)):
            while len(pages) > 1:
                pages[:2] = [_join(*pages[:2])]
        joined += pages
    return joined


def _sort(parts: list[Part]) -> list[Part]:
    """Order the parts by their first days, and those that begin on the same day by their balances."""
    parts = sorted(parts, key=lambda part: (_days(part), part.rank, part.page, len(part.entries)))
    ordered = list[Part]()
    for _, group in groupby(parts, lambda part: _days(part)[0]):
        left = list(group)
        passed = {minor for part in left for minor in _running_balances(part)}
        while left:
            # A chain begins with a balance that more parts leave than reach, and that lies inside none of them.
            leaving = Counter(part.opening.amount_minor for part in left if part.opening)
            leaving.subtract(part.closing.amount_minor for part in left if part.closing)
            preferences = []
            for part in left:
                is_next = bool(ordered) and _continues(ordered[-1], part)
                opening_minor = part.opening.amount_minor if part.opening else None
                is_first = opening_minor is not None and leaving[opening_minor] > 0
                is_idle = _continues(part, part)
                preferences.append((is_next and is_idle, is_first, is_next, opening_minor not in passed))
            ordered.append(left.pop(preferences.index(max(preferences))))
    return ordered


def _join_interim(parts: list[Part]) -> list[Part]:
    """Join the parts that meet at an interim balance, so that equal entries on both sides of it both count."""
    joined, outlines = parts[:1], set(map(_outline, parts[0].entries))
    for part in parts[1:]:
        last, own = joined[-1], set(map(_outline, part.entries))
        # If the parts overlapped, their common entries would add up to zero, and thus go in both directions.
        may_overlap = len({is_credit for *_, is_credit in outlines & own}) > 1
        is_interim = last.closing and last.closing.is_interim and part.opening and part.opening.is_interim
        if is_interim and _continues(last, part) and not may_overlap:
            joined[-1] = _join(last, part)
            outlines |= own
        else:
            joined.append(part)
            outlines = own
    return joined


def _join(first: Part, second: Part) -> Part:
    taken = max((entry.batch_number for entry in first.entries), default=0)
    for entry in second.entries:
        if entry.batch_number:
            entry.batch_number += taken
    number = first.sequence_number if second.sequence_number in (0, first.sequence_number) else 0
    return first._replace(entries=first.entries + second.entries, closing=second.closing, sequence_number=number)


def _continues(first: Part, second: Part) -> bool:
    return bool(first.closing and second.opening and first.closing.amount_minor == second.opening.amount_minor)


def _running_balances(part: Part) -> list[int]:
    """Return the balances between the booked entries of a part."""
    amounts = [entry.amount_minor * (1 if entry.is_credit else -1) for entry in part.entries if entry.is_booked]
    return list(accumulate(amounts, initial=part.opening.amount_minor))[1:-1] if part.opening else []


def _outline(entry: BankStatementEntry) -> tuple[str, int, bool]:
    return entry.booking_date, entry.amount_minor, entry.is_credit


def _days(part: Part) -> tuple[str, str]:
    """Return the first and the last booking date. Banks date their opening balances too differently to sort by."""
    days = [entry.booking_date for entry in part.entries if entry.is_booked]
    return (min(days), max(days)) if days else (_period(part)[1],) * 2


def _period(part: Part) -> tuple[str, str]:
    """Return the first and the last day that a part covers. Both are empty if it has no date at all."""
    days = [entry.booking_date for entry in part.entries if entry.is_booked]
    days += [balance.day for balance in (part.opening, part.closing) if balance]
    return min(days, default=""), max(days, default="")
