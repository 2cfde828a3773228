"""Why an upload is refused (`nodes.core.closed_loop.statements`), and what staff can do about it."""

from collections.abc import Sequence
from enum import IntEnum
from typing import NamedTuple

from interbank.money import format_money
from nodes.core.closed_loop.real_account import RealAccount, add_days
from nodes.core.closed_loop.skipped_days import SkippedDays, name_days
from nodes.core.closed_loop.statement_parts import Part, Statement

DAYS_AHEAD_MAX = 5
"""A bank may book on its next working day, which can follow a long weekend."""


class RefusalCode(IntEnum):
    """Why an upload is refused. The values match interbank.v1.StatementRefusalCode."""

    DOES_NOT_ADD_UP = 1
    DOES_NOT_CONTINUE = 2
    MAY_REPEAT_ENTRY = 3
    NO_BALANCE = 4
    DATE_AHEAD = 5
    WRONG_CORRECTION = 6
    SKIPS_DAYS = 7
    AWAITS_APPROVAL = 8


class Refusal(NamedTuple):
    """The fields of an interbank.v1.StatementRefusal."""

    code: RefusalCode
    message: str
    difference_minor: int = 0
    is_correctable: bool = True


class CorrectionOrder(NamedTuple):
    """An operator's order to import a statement in spite of its refusal."""

    difference_minor: int
    reason: str
    actor: str = ""


def describe_problem(code: RefusalCode, excess_minor: int, skipped: SkippedDays | None, currency: str) -> str:
    """Return what is wrong with a part, whose closing balance exceeds its own entries by ``excess_minor``."""
    problem = {
        RefusalCode.DOES_NOT_ADD_UP: "does not add up: its closing balance differs by"
        f" {format_money(excess_minor, currency)} from its opening balance plus its entries, so it is incomplete"
        " or has been edited",
        RefusalCode.DOES_NOT_CONTINUE: "does not continue the account, so entries are missing or have changed",
        RefusalCode.MAY_REPEAT_ENTRY: "may begin in mid-day, and has an entry that equals a recorded one",
        RefusalCode.NO_BALANCE: "lacks its opening or closing balance, so it cannot be checked",
        RefusalCode.SKIPS_DAYS: "follows a statement that has not been imported, so entries may be missing",
    }[code]
    if skipped:
        problem += f". No imported statement covers {name_days(skipped.first_date, skipped.last_date)}"
    return problem


def advise_download(part: Part, account: RealAccount, currency: str, *, is_stored: bool) -> str:
    """Return which statement continues ``account``, which the upload has changed unless it ``is_stored``."""
    subject = "The account is imported through" if is_stored else "The earlier files lead to"
    start = min(account.imported_through, part.days[0])
    return (
        f"{subject} {account.imported_through}, with {format_money(account.balance_minor, currency)}."
        f" Download a statement that starts before {start} and ends today"
    )


def check_dates(statement: Statement, today: str) -> Refusal | None:
    """Return the refusal of an upload that has a date which no bank can have booked yet."""
    for part in statement.parts:
        if (last := part.days[1]) > add_days(today, DAYS_AHEAD_MAX):
            message = (
                f"{part.name} has the date {last}, but today is {today}. Download a statement that ends today."
            )
            return Refusal(RefusalCode.DATE_AHEAD, message, is_correctable=False)
    return None


def check_order(faults: Sequence[Refusal], order: CorrectionOrder | None, currency: str) -> Refusal | None:
    """Return the refusal of an upload, unless ``order`` states exactly the difference that its ``faults`` have."""
    if not faults:
        message = "The statement needs no correction. Preview it again, and import it without one."
        return Refusal(RefusalCode.WRONG_CORRECTION, message, is_correctable=False) if order else None
    code, message = faults[0].code, faults[0].message
    difference_minor = sum(fault.difference_minor for fault in faults)
    if len(faults) > 1:
        total = format_money(difference_minor, currency)
        message += f" In all, {len(faults):,} statements are refused, with a difference of {total}."
    if order is None:
        return Refusal(code, message, difference_minor)
    if order.difference_minor == difference_minor:
        return None
    message = f"The correction of {format_money(order.difference_minor, currency)} does not fit. {message}"
    return Refusal(RefusalCode.WRONG_CORRECTION, message, difference_minor)
