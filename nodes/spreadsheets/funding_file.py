"""Reads a list of deposits or withdrawals into the rows of a `FundingBatch`, for a command or a page."""

import re
from collections.abc import Collection
from typing import NamedTuple

from interbank.lists.amounts import Amounts
from interbank.lists.rows import NO_CHOICES, Choices, Layout
from interbank.lists.table import Table
from interbank.money import fold_currency
from interbank.names import fold_user, is_user_name, normalize_account
from interbank.sanitize import quote, validate_memo
from interbank.v1.funding_pb2 import FundingRow
from nodes.core.funding.batches import normalize_row_id
from nodes.core.list_limits import FUNDING_ROWS_MAX
from nodes.core.models import Kind

_WHOLE_BALANCE = "all"
_NEGATIVE = re.compile(r"[^\d]{0,9}[-\u2212(].*|[^-]*[-\u2212][^\d]{0,9}")


class FundingFile(NamedTuple):
    """The well-formed rows of a file. If the file has ``errors``, which are (line, message), do not order any."""

    rows: list[FundingRow]
    errors: list[tuple[int, str]]
    warnings: list[str]


def read_funding_file(  # noqa: PLR0913 - the options of the command
    content: bytes,
    kind: Kind,
    currency: str,
    reason: str,
    *,
    banks: Collection[str] = (),
    choices: Choices = NO_CHOICES,
    rows_max: int = FUNDING_ROWS_MAX,
) -> FundingFile:
    """Read a list whose rows are all of ``kind``. A withdrawal of ``all`` gets the amount 0. Raises `ListError`.

    ``reason`` applies to the rows that have none of their own. If the cluster's ``banks`` are only one, an account
    can be written as its user's name.
    """
    advice = f"{choices.column_advice}; every row is then a {kind.name.lower()}, whatever that column contains"
    layout = Layout(("account", "amount"), ("currency", "reason", "id"), rows_max, "amount")
    table = Table(content, layout, choices._replace(column_advice=advice))
    file, first_lines = FundingFile([], [], table.warnings), dict[str, int]()
    for row in table:
        line = row.line
        try:
            values = table.match(row)
            if fold_currency(values.get("currency", "")) not in ("", currency):
                raise ValueError(f"the currency must be {currency}")
            amount_minor = _parse_amount(table.amounts, line, values["amount"], kind, currency)
            if (row_id := values.get("id")) == "":
                raise ValueError("the id is empty: give every row an id, or remove the column to use none")
            if row_id:
                _check_row_id(row_id, line, first_lines)
            account, memo = _parse_account(values["account"], banks), parse_reason(values.get("reason") or reason)
            file.rows.append(
                FundingRow(line=line, account=account, amount_minor=amount_minor, reason=memo, row_id=row_id or "")
            )
        except ValueError as error:
            file.errors.append((line, str(error)))
    return file._replace(errors=file.errors or list(table.amounts.find_ambiguous()))


def _parse_account(text: str, banks: Collection[str]) -> str:
    if len(banks) == 1 and is_user_name(fold_user(text)):
        text += f"@{next(iter(banks))}"
    return normalize_account(text)


def _parse_amount(amounts: Amounts, line: int, text: str, kind: Kind, currency: str) -> int:
    if text.lower() == _WHOLE_BALANCE and kind is Kind.WITHDRAWAL:
        return 0
    try:
        amount_minor = amounts.read(line, text, currency)
    except ValueError as error:
        problem = str(error)
        if _NEGATIVE.fullmatch(text):  # A debit must not be corrected into a credit.
            problem = (
                f"{quote(text)} may be negative, but every row is a {kind.name.lower()} of a"
                " positive amount: put deposits and withdrawals into separate files, without signs"
            )
        raise ValueError(f"amount: {problem}") from None
    if not amount_minor:
        raise ValueError("the amount is zero: remove the row")
    return amount_minor


def _check_row_id(text: str, line: int, first_lines: dict[str, int]) -> None:
    if (first_line := first_lines.setdefault(normalize_row_id(text), line)) != line:
        raise ValueError(
            f"the id {quote(text)} is also on line {first_line}: remove a row that is repeated, or give each row"
            " its own id"
        )


def parse_reason(text: str) -> str:
    """Return a reason on one line. Raises ValueError if the gateway would refuse it."""
    if not (reason := " ".join(text.split())):
        raise ValueError("the reason must not be empty")
    try:
        validate_memo(reason)
    except ValueError as error:
        raise ValueError(f"the reason {error}") from None
    return reason
