"""Joins the numbered pages of a statement, of which only the first and the last may have a balance.

Page n continues a page n-1 with the same ID. Some banks give each page an ID of its own, so it otherwise continues
the page n-1 that precedes it. The gateway checks the balances of the result, as it does for any statement.
"""

from collections import defaultdict
from typing import NamedTuple

from nodes.bank_statements.camt import Part


class _Page(NamedTuple):
    """A part, with its place in the upload and its first and last booking date."""

    part: Part
    position: int
    days: tuple[str, str]


def join_pages(parts: list[Part]) -> list[Part]:
    """Return the parts with each statement's pages joined. A page that continues no other stays by itself."""
    by_number = defaultdict[int, list[_Page]](list)
    for position, part in enumerate(parts):
        by_number[part.page].append(_Page(part, position, days_of(part)))
    joined = dict[int, Part]()
    """The statements so far, by the position of their last page."""
    for number in sorted(by_number):
        ids = {page.part.id for page in by_number[number - 1]}
        # A page with an ID of its own must not take the predecessor of one that shares its ID.
        for page in sorted(by_number[number], key=lambda page: (page.part.id not in ids, page.days)):
            free = [earlier for earlier in by_number[number - 1] if earlier.position in joined]
            previous = _find_previous(page, free)
            joined[page.position] = join(joined.pop(previous.position), page.part) if previous else page.part
    return [joined[position] for position in sorted(joined)]


def _find_previous(page: _Page, candidates: list[_Page]) -> _Page | None:
    def likelihood(earlier: _Page) -> tuple[object, ...]:
        is_in_time = earlier.days[1] <= page.days[0]
        return (
            earlier.part.id == page.part.id,
            continues(earlier.part, page.part),
            earlier.part.sequence_number == page.part.sequence_number,
            earlier.days[1] if is_in_time else "",
            earlier.position < page.position,
            -abs(page.position - earlier.position),
        )

    possible = [earlier for earlier in candidates if _may_follow(earlier.part, page.part)]
    return max(possible, key=likelihood, default=None)


def _may_follow(first: Part, second: Part) -> bool:
    if first.id == second.id:
        return True
    repeats_balances = (first.opening, first.closing) == (second.opening, second.closing)
    contradicts = first.closing and second.opening and not (continues(first, second) or repeats_balances)
    return first.may_continue and not contradicts


def join(first: Part, second: Part) -> Part:
    """Return one part with the entries of both, the first's opening balance and the second's closing balance."""
    taken = max((entry.batch_number for entry in first.entries), default=0)
    for entry in second.entries:
        if entry.batch_number:
            entry.batch_number += taken
    number = first.sequence_number if second.sequence_number in (0, first.sequence_number) else 0
    return first._replace(
        entries=first.entries + second.entries,
        closing=second.closing,
        sequence_number=number,
        created_day=second.created_day,
        is_interim=second.is_interim,
    )


def continues(first: Part, second: Part) -> bool:
    """Return whether the second part opens with the balance with which the first closes."""
    return bool(first.closing and second.opening and first.closing.amount_minor == second.opening.amount_minor)


def days_of(part: Part) -> tuple[str, str]:
    """Return the first and the last booking date. Banks date their opening balances too differently to sort by."""
    days = [entry.booking_date for entry in part.entries if entry.is_booked]
    return (min(days), max(days)) if days else (period_of(part)[1],) * 2


def period_of(part: Part) -> tuple[str, str]:
    """Return the first and the last day that a part covers. Both are empty if it has no date at all."""
    days = [entry.booking_date for entry in part.entries if entry.is_booked]
    days += [balance.day for balance in (part.opening, part.closing) if balance]
    return min(days, default=""), max(days, default="")
