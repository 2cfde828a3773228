"""Asks the gateway whether the payers' accounts cover a payment file (``CheckFunds`` in file.proto)."""

from collections import defaultdict
from collections.abc import Awaitable, Callable
from itertools import batched

from interbank.errors import Unavailable
from interbank.file_mistakes import Accounts
from interbank.file_registration import FILE_ROWS_MAX, FileIds
from interbank.money import format_money
from interbank.payment_files import PaymentFile, UnderfundedFile
from interbank.v1 import file_pb2 as pb

Ask = Callable[[pb.CheckFundsRequest], Awaitable[pb.CheckFundsResponse]]

_TOTAL_MAX = 2**64 - 1
"""The most that a request can carry, which is more than any balance."""


def sort_by_payer(file: PaymentFile, accounts: Accounts) -> dict[str, dict[int, int]]:
    """Map each payer's account to the amounts of its rows, by their positions."""
    rows: dict[str, dict[int, int]] = defaultdict(dict)
    for position, row in enumerate(file.instructions):
        if payer := accounts[row.payer].account:
            rows[payer][position] = row.amount_minor
    return rows


async def find_shortfall(
    ask: Ask, file: PaymentFile, ids: FileIds, rows_by_payer: dict[str, dict[int, int]]
) -> UnderfundedFile | None:
    """Return the error for a file that would run dry. Raises `Unavailable` if a payer's bank does not respond."""
    mistakes, has_started = [], False
    for account, rows in rows_by_payer.items():
        response = await _check_account(ask, ids, account, rows)
        has_started |= response.unpaid_minor < sum(rows.values())
        if response.is_covered:
            continue
        if response.is_bank_unavailable:
            raise Unavailable(f"the balance of {account} cannot be checked, because its bank is unavailable")
        unpaid, available = (
            format_money(it, file.currency) for it in (response.unpaid_minor, response.available_minor)
        )
        has = f"only {available}" if response.HasField("available_minor") else "less"
        problem = f"the unpaid rows of {account} total {unpaid}, but that account has {has} available"
        mistakes.append((file.instructions[min(rows)].line, "AM04", problem))
    if not mistakes:
        return None
    error = UnderfundedFile(mistakes, file.name, file.format)
    error.has_started = has_started
    return error


async def _check_account(ask: Ask, ids: FileIds, account: str, rows: dict[int, int]) -> pb.CheckFundsResponse:
    unpaid_minor = min(sum(rows.values()), _TOTAL_MAX)
    # The first rows are paid first, so they are looked up last, together with the balance that decides.
    parts = reversed([*batched(rows.items(), FILE_ROWS_MAX, strict=False), ()])
    for part in parts:
        response = await ask(
            pb.CheckFundsRequest(
                account=account, unpaid_minor=unpaid_minor, name=ids.name, legs=ids.legs, rows=dict(part)
            )
        )
        if response.is_covered:
            break
        unpaid_minor = response.unpaid_minor
    return response
