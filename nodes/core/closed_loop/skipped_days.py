"""Finds the days that an upload skips. No balance shows them if their entries add up to zero.

Many banks issue no statement for a day without entries, so days that no statement covers prove nothing by
themselves. The first row that applies decides:

    If the statement                                                  then the days before it are
    has the number after that of the last imported one                complete
    has a later number, and a day lies free for each missing one      skipped for certain
    has a later number that something else can explain                perhaps skipped
    has no number, and says that the previous one closed on a later   skipped for certain
      weekday than the last imported day
    follows a weekday that no statement covers                        perhaps skipped
    is anything else                                                  complete

Numbers may restart with each year. They also jump if the bank numbers the days of the calendar, if it has one
counter for several accounts, or if staff have imported reports (camt.052) in place of some statements.
"""

from datetime import date
from typing import NamedTuple

from nodes.core.closed_loop.real_account import RealAccount, add_days
from nodes.core.closed_loop.statement_parts import Part

_SATURDAY = 5
_WEEKEND_DAYS = 2


class SkippedDays(NamedTuple):
    """A range of days, inclusive, for which the bank may have a statement that has not been imported."""

    first_date: str
    last_date: str
    is_certain: bool = False


def find_skipped_days(account: RealAccount, part: Part) -> SkippedDays | None:
    """Apply the module's table to the days between the account's statements and ``part``."""
    if not account.imported_through:
        return None
    if part.sequence_number and "" < account.numbered_through <= account.imported_through:
        if part.sequence_number == account.sequence_number + 1:
            return None
        if (missing := _count_missing_numbers(account, part)) > 0:
            return _find_unnumbered_days(account, part, missing)
    days, closed = find_uncovered_weekdays(account.imported_through, part), part.previous_closing_date
    if days and not part.sequence_number and days.first_date <= closed <= days.last_date:
        return days._replace(is_certain=_is_weekday(closed))
    return days


def find_uncovered_weekdays(covered_through: str, part: Part) -> SkippedDays | None:
    """Return the days between ``covered_through`` and ``part``, unless there are none apart from a weekend."""
    first = _first_day(part)
    # A daily statement may have the previous one's date on its opening balance. A longer one has its first day.
    is_longer = part.opening_date and _weekdays_between(part.opening_date, part.days[1])
    if is_longer and not part.previous_closing_date:
        first = min(first, part.opening_date)
    return _weekdays_between(covered_through, first)


def without_covered(skipped: SkippedDays | None, covered_through: str) -> SkippedDays | None:
    """Return the days to tell staff about. A statement without a number may cover the place of a missing one."""
    if skipped is None or skipped.last_date <= covered_through:
        return None
    return skipped._replace(first_date=max(skipped.first_date, add_days(covered_through, 1)))


def name_days(first_date: str, last_date: str) -> str:
    """Return a range of days as a part of a sentence."""
    return first_date if first_date == last_date else f"{first_date} to {last_date}"


def _first_day(part: Part) -> str:
    return min(part.days[0], part.from_date or part.days[0])


def _count_missing_numbers(account: RealAccount, part: Part) -> int:
    is_new_year = part.days[1][:4] > account.numbered_through[:4]
    if is_new_year and part.sequence_number < account.sequence_number:
        return part.sequence_number - 1
    return part.sequence_number - account.sequence_number - 1


def _find_unnumbered_days(account: RealAccount, part: Part, missing: int) -> SkippedDays | None:
    """Return the days between two statements whose numbers leave out ``missing`` others."""
    if not (days := _days_between(account.numbered_through, _first_day(part))):
        return None
    is_explained = (
        account.numbered_through < account.imported_through
        or missing > _count_days(days)
        or _numbers_calendar_days(account, part)
    )
    return days._replace(is_certain=not is_explained)


def _numbers_calendar_days(account: RealAccount, part: Part) -> bool:
    numbered = (account.sequence_number, account.numbered_through), (part.sequence_number, part.days[1])
    return all(number == date.fromisoformat(day).timetuple().tm_yday for number, day in numbered)


def _days_between(before: str, after: str) -> SkippedDays | None:
    first = add_days(before, 1)
    return SkippedDays(first, add_days(after, -1)) if first < after else None


def _weekdays_between(before: str, after: str) -> SkippedDays | None:
    if not (days := _days_between(before, after)):
        return None
    if _count_days(days) > _WEEKEND_DAYS or _is_weekday(days.first_date) or _is_weekday(days.last_date):
        return days
    return None


def _count_days(days: SkippedDays) -> int:
    return (date.fromisoformat(days.last_date) - date.fromisoformat(days.first_date)).days + 1


def _is_weekday(day: str) -> bool:
    return date.fromisoformat(day).weekday() < _SATURDAY
