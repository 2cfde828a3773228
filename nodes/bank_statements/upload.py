"""Makes one statement of the files that staff chose, whatever their names and their order are."""

import re
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from itertools import accumulate, groupby, islice

from interbank.sanitize import quote
from interbank.v1.bank_statement_pb2 import BankStatement, BankStatementEntry
from nodes.bank_statements.archives import PARTS_MAX, File, unpack
from nodes.bank_statements.camt import TOO_MANY_ENTRIES, Part, read_file
from nodes.bank_statements.pages import continues, days_of, join, join_pages, period_of
from nodes.core.closed_loop.bank_transfers import ENTRIES_MAX

_END_TAG = re.compile(rb"</(?:[\w.-]{1,30}:)?(Ntry|TxDtls|Stmt|Rpt)>")
_END_TAG_MAX = 40
_TOO_MANY_PARTS = f"there are more than {PARTS_MAX:,} statements; import fewer days at a time"


def read_upload(files: Iterable[File]) -> BankStatement:
    """Return the content of camt.053 files, camt.052 files and ZIP files of them, which describe one account.

    The ``parts`` are in the order of time. A statement that was given twice appears once, and so does one that has
    several pages. For an account without an IBAN, ``iban`` is the bank's own account number.

    Raises `ValueError` with a message that names the file, for the person who chose it.
    """
    files = list(files)
    _refuse_too_many(files)
    parts = _read_parts(files)
    statement = BankStatement(iban=parts[0].account)
    for part in _join_interim(_sort(join_pages(parts))):
        statement.entries.extend(part.entries)
        message = statement.parts.add(name=part.name, entry_count=len(part.entries))
        message.opening_date, message.closing_date = period_of(part)
        message.sequence_number, message.from_date = part.sequence_number, part.from_day
        message.previous_closing_date = part.previous_closing_day
        message.created_date, message.is_interim = part.created_day, part.is_interim
        if part.opening:
            message.opening_balance_minor, message.currency = part.opening.amount_minor, part.opening.currency
        if part.closing:
            message.closing_balance_minor, message.currency = part.closing.amount_minor, part.closing.currency
    return statement


@contextmanager
def _naming(name: str) -> Iterator[None]:
    try:
        yield
    except ValueError as error:
        raise ValueError(f"{name}: {error}") from None


def _refuse_too_many(files: list[File]) -> None:
    """Count the end tags, which is far faster than parsing. The parser counts the ones that this misses."""
    counts = Counter[bytes]()
    for name, _, chunks in unpack(files):
        with _naming(name):
            unfinished = b""
            for chunk in chunks:
                text = unfinished + chunk.replace(b"\0", b"")  # UTF-16 has a zero in each letter.
                counts.update(_END_TAG.findall(text))
                unfinished = text[-_END_TAG_MAX:].rpartition(b">")[2]
                if max(counts[b"Ntry"], counts[b"TxDtls"]) > ENTRIES_MAX:
                    raise ValueError(TOO_MANY_ENTRIES)
                if counts[b"Stmt"] + counts[b"Rpt"] > PARTS_MAX:
                    raise ValueError(_TOO_MANY_PARTS)


def _read_parts(files: list[File]) -> list[Part]:
    """Return the distinct statements of the ``files``."""
    parts, count, entry_count = dict[object, Part](), 0, 0
    for name, _, chunks in unpack(files):
        with _naming(name):
            found = [*islice(read_file(name, chunks, ENTRIES_MAX - entry_count), PARTS_MAX + 1)]
            if (count := count + len(found)) > PARTS_MAX:
                raise ValueError(_TOO_MANY_PARTS)
        if len(found) > 1:
            found = [part._replace(name=f"{name}, statement {number}") for number, part in enumerate(found, 1)]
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


def _sort(parts: list[Part]) -> list[Part]:
    """Order the parts by their first days, and those that begin on the same day by their balances."""
    parts = sorted(parts, key=lambda part: (days_of(part), part.rank, part.page, len(part.entries)))
    ordered = list[Part]()
    for _, group in groupby(parts, lambda part: days_of(part)[0]):
        left = list(group)
        passed = {minor for part in left for minor in _running_balances(part)}
        while left:
            # A chain begins with a balance that more parts leave than reach, and that lies inside none of them.
            leaving = Counter(part.opening.amount_minor for part in left if part.opening)
            leaving.subtract(part.closing.amount_minor for part in left if part.closing)
            preferences = []
            for part in left:
                is_next = bool(ordered) and continues(ordered[-1], part)
                opening_minor = part.opening.amount_minor if part.opening else None
                is_first = opening_minor is not None and leaving[opening_minor] > 0
                is_idle = continues(part, part)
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
        if is_interim and continues(last, part) and not may_overlap:
            joined[-1] = join(last, part)
            outlines |= own
        else:
            joined.append(part)
            outlines = own
    return joined


def _running_balances(part: Part) -> list[int]:
    """Return the balances between the booked entries of a part."""
    amounts = [entry.amount_minor * (1 if entry.is_credit else -1) for entry in part.entries if entry.is_booked]
    return list(accumulate(amounts, initial=part.opening.amount_minor))[1:-1] if part.opening else []


def _outline(entry: BankStatementEntry) -> tuple[str, int, bool]:
    return entry.booking_date, entry.amount_minor, entry.is_credit
