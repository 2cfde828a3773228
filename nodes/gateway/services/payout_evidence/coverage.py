"""Reads whether a bank's statements are current (`nodes.core.closed_loop.coverage`), and records checks."""

from datetime import date

from nodes.common.clock import clock
from nodes.core.closed_loop.bank_transfers import ENTRIES_MAX
from nodes.core.closed_loop.coverage import Coverage, judge_coverage
from nodes.core.closed_loop.payout_evidence import day_of
from nodes.core.closed_loop.real_account import AccountCheck, RealAccount, add_days
from nodes.gateway.batch import GatewayState, ReadState
from nodes.gateway.fields import check_field
from nodes.gateway.services.proposals.action import Detail
from nodes.rpc.errors import FailedPrecondition
from nodes.storage.gateway_tables import ACCOUNT_CHECK, save_rows

UPLOAD = "under Top-ups in the console or with `cluster account deposit-statement`"


async def load_account(bank: str, state: ReadState) -> tuple[str, RealAccount | None]:
    """Return a bank's IBAN, which may be empty, and its account if a statement has been imported."""
    settings = await state.store.registry.newest_banks()
    iban = next((it.iban for it in (settings and settings.banks) or () if it.name == bank), "")
    return iban, await state.store.tables.real_accounts.load(iban)


async def read_coverage(bank: str, planned_at_us: int, state: GatewayState) -> Coverage | None:
    """Return the evidence for a run that is planned at a time, or None if the bank has no IBAN."""
    iban, account = await load_account(bank, state)
    if not iban:
        return None
    tables, zone = state.store.tables, state.coordinator.time_zone
    truncations, check = await tables.truncations(), await tables.real_accounts.load_check(iban)
    recovery_date = day_of(truncations[-1].recovered_at_us, zone) if truncations else ""
    if check and not await _fits(check, account, state):  # A later import may contradict it.
        check = None
    return judge_coverage(account, check, day_of(planned_at_us, zone), recovery_date, day_of(clock.now_us(), zone))


async def find_missing_since_recovery(bank: str, state: GatewayState) -> str:
    """Return the day of the last recovery that has lost records, unless a bank's evidence reaches it, or ""."""
    if not (truncations := await state.store.tables.truncations()):
        return ""
    coverage = await read_coverage(bank, truncations[-1].recovered_at_us, state)
    return coverage.required_date if coverage and not coverage.is_current else ""


async def _fits(check: AccountCheck, account: RealAccount | None, state: ReadState) -> bool:
    if not (account and check.has_balance):
        return not (account or check.has_balance)
    tables, after = state.store.tables, (add_days(check.checked_date, 1), "")
    entries = await tables.bank_transfers.read_account(account.iban, after, date.max.isoformat(), ENTRIES_MAX)
    later_minor = sum(entry.signed_minor for entry in entries if entry.is_counted)
    for correction in await tables.real_accounts.corrections(account.iban):
        if correction.booking_date > check.checked_date and not correction.is_filled:
            later_minor += correction.amount_minor
    return check.balance_minor == account.balance_minor - later_minor


async def confirm_account(bank: str, day: str, balance_minor: int | None, actor: str, state: GatewayState) -> str:
    """Record an operator's check of a real account, and return its day. Raises `RpcError`."""
    iban, account = await load_account(bank, state)
    if not (coverage := await read_coverage(bank, clock.now_us(), state)):
        raise FailedPrecondition(f"{bank} has no `iban`, so its runs need no statements")
    if not (yesterday := coverage.confirmable_date):
        raise FailedPrecondition(explain_missing(bank, coverage))
    check_field("date", day in ("", yesterday), f"must be yesterday, which is now {yesterday}")
    if account and balance_minor is None:
        raise FailedPrecondition(
            f"statements of {bank} have been imported, so type the booked closing balance of {yesterday} instead"
        )
    if not account and balance_minor is not None:
        raise FailedPrecondition(
            f"no statement of {bank} has been imported, so no balance can be compared: confirm without one"
        )
    check = AccountCheck(iban, yesterday, actor, balance_minor is not None, balance_minor or 0)
    if not await _fits(check, account, state):  # Naming the difference would tell the operator what to type.
        raise FailedPrecondition(
            f"the imported statements do not lead to this closing balance of {yesterday}: check what you have"
            f" typed. If it is right, entries are missing, so upload the latest statements {UPLOAD}"
        )
    await state.store.commit(save_rows({ACCOUNT_CHECK: [check]}))
    return yesterday


def explain_missing(bank: str, coverage: Coverage) -> str:
    """Return why the statements are not current, and what to do about it."""
    day, confirm = coverage.required_date, "under Payouts or with `cluster payout confirm-account`"
    if not coverage.confirmable_date:
        return (
            f"today's recovery may have lost payouts of {bank}, and no balance of {day} is final yet: tomorrow,"
            f" upload a new download of the statements through {day} {UPLOAD}, or confirm the account {confirm}"
        )
    if not coverage.final_date:
        return (
            f"no statement of {bank} has been imported, so a run could pay out a recalled top-up: upload the"
            f" statements through {day} {UPLOAD}. If the bank has none, check the account, and"
            f" confirm that {confirm}"
        )
    return (
        f"the statements of {bank} are final only through {coverage.final_date}, so a run could pay out money that"
        f" was recalled or paid since: upload a new download of the statements through {day} {UPLOAD}. If the bank"
        f" has none for those days, type yesterday's closing balance {confirm}"
    )


def describe_coverage(coverage: Coverage) -> Detail:
    """Return what the approver of a run reads about statements that are current."""
    if not coverage.confirmed_by:
        return "Statements", f"Final through {coverage.final_date}"
    if not coverage.final_date:
        return "Statements", f"None was ever imported. {coverage.confirmed_by} says that the account was checked."
    return "Statements", (
        f"Final only through {coverage.final_date}. {coverage.confirmed_by} has typed a later closing balance from"
        " the online banking, which equals the recorded one."
    )
