"""Decides whether the statements of a real account are current enough for a payout run.

A run needs a *final* balance for the day before it is planned or, if that is later, for the day of the last
recovery that has lost records. A statement that fits the recorded balance makes these days final:

    If its closing balance                                    then the account is final through
    is from an earlier day than the statement was created     that day
    is from that same day, and is not interim                 that day, unless that is the day of a recovery
    is interim, or is dated ahead                             the day before

A statement that does not say when it was created counts as interim, because it may be from that morning. Where a
bank has no final statement, an operator's `AccountCheck` stands in for it.
"""

from typing import NamedTuple

from msgspec.structs import replace

from nodes.core.closed_loop.real_account import AccountCheck, RealAccount, add_days
from nodes.core.closed_loop.statement_parts import Part


class Coverage(NamedTuple):
    """The fields of an interbank.v1.StatementCoverage."""

    required_date: str
    final_date: str
    is_current: bool
    confirmed_by: str
    confirmable_date: str


def with_final_balance(account: RealAccount, part: Part, today: str) -> RealAccount:
    """Apply the module's table to a part that has been imported into ``account``, and whose balance fits it."""
    last = part.days[1]
    created = min(part.created_date or last, today)
    is_early = not part.is_interim and part.created_date == created == last
    is_closed = is_early or (not part.is_interim and created > last)
    day = last if is_closed else add_days(min(last, created), -1)
    if account.final_through and (day, not is_early) <= (account.final_through, not account.is_final_early):
        return account
    return replace(account, final_through=day, is_final_early=is_early)


def judge_coverage(
    account: RealAccount | None, check: AccountCheck | None, planned_date: str, recovery_date: str, today: str
) -> Coverage:
    """Return the evidence for a run. ``recovery_date`` may be empty, and ``check`` must still fit the records."""
    required, yesterday = max(add_days(planned_date, -1), recovery_date), add_days(today, -1)
    final = _find_final_date(account, recovery_date) if account else ""
    confirmed_by = check.actor if check and final < required <= check.checked_date else ""
    is_current = final >= required or bool(confirmed_by)
    return Coverage(required, final, is_current, confirmed_by, yesterday if yesterday >= recovery_date else "")


def _find_final_date(account: RealAccount, recovery_date: str) -> str:
    if not account.final_through:  # Nothing says whether the last imported day was complete.
        return add_days(account.imported_through, -1)
    # The lost run may have followed a statement from the evening of the recovery's day.
    is_doubtful = account.is_final_early and account.final_through == recovery_date
    return add_days(account.final_through, -1) if is_doubtful else account.final_through
