"""Reads a CSV file of deposits or withdrawals into the rows of a `FundingBatch`, for a command or a page."""

from collections.abc import Collection
from typing import NamedTuple

from interbank.money import fold_currency, parse_amount
from interbank.names import fold_user, is_user_name, normalize_account
from interbank.sanitize import quote, validate_memo
from interbank.spreadsheets import Header, LocalAmounts
from interbank.v1.funding_pb2 import FundingRow
from nodes.core.closed_loop.batches import normalize_row_id
from nodes.core.models import Kind
from nodes.spreadsheets.csv_files import (
    IGNORE_ADVICE,
    UnreadableCsv,
    refuse_rounded_number,
    refuse_split_amount,
    split_csv,
)

_WHOLE_BALANCE = "all"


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
    encoding: str = "",
    ignored_columns: Collection[str] | None = None,
) -> FundingFile:
    """Read a file whose rows are all of ``kind``. A withdrawal of ``all`` gets the amount 0.

    ``reason`` applies to the rows that have none of their own. ``encoding`` is used if the file is not in UTF-8.
    If the cluster's ``banks`` are only one, an account can be written as its user's name.
    Only a command passes ``ignored_columns``, and the errors then recommend its option.
    """
    try:
        separator, lines = split_csv(content, encoding)
    except UnreadableCsv as error:
        return FundingFile([], [(error.line, str(error))], [])
    line, titles = lines[0] if lines else (1, [])
    advice, no_ids = "rename or remove it", "remove the column"
    if ignored_columns is not None:
        advice, no_ids = IGNORE_ADVICE, "pass `--ignore-column id`"
    advice += f"; every row is then a {kind.name.lower()}, whatever that column contains"
    try:
        header = Header(titles, ("account", "amount"), ("currency", "reason", "id"), ignored_columns or (), advice)
    except ValueError as error:
        return FundingFile([], [(line, str(error))], [])
    file = FundingFile([], [] if lines[1:] else [(line, "no rows follow the header")], [])
    if header.ignored:
        file.warnings.append(f"these columns are ignored: {', '.join(map(quote, header.ignored))}")
    amounts, first_lines = LocalAmounts(), dict[str, int]()
    for line, cells in lines[1:]:
        try:
            values = header.match(cells, separator)
            refuse_split_amount(header, cells, separator, "amount")
            if fold_currency(values.get("currency", "")) not in ("", currency):
                raise ValueError(f"the currency must be {currency}")
            amount = amounts.delocalize(line, values["amount"], separator)
            amount_minor = _parse_amount(amount, values["amount"], kind, currency)
            if (row_id := values.get("id")) == "":
                raise ValueError(f"the id is empty: give every row an id, or {no_ids} to use none")
            if row_id:
                _check_row_id(row_id, line, first_lines)
            account, memo = _parse_account(values["account"], banks), parse_reason(values.get("reason") or reason)
            file.rows.append(
                FundingRow(line=line, account=account, amount_minor=amount_minor, reason=memo, row_id=row_id or "")
            )
        except ValueError as error:
            file.errors.append((line, str(error)))
    return file._replace(errors=file.errors or list(amounts.find_ambiguous()))


def _parse_account(text: str, banks: Collection[str]) -> str:
    if len(banks) == 1 and is_user_name(fold_user(text)):
        text += f"@{next(iter(banks))}"
    return normalize_account(text)


def _parse_amount(text: str, as_written: str, kind: Kind, currency: str) -> int:
    if text.lower() == _WHOLE_BALANCE and kind is Kind.WITHDRAWAL:
        return 0
    try:
        amount_minor = parse_amount(text, currency)
    except ValueError as error:
        problem = str(error).replace(quote(text), quote(as_written))
        if any(sign in text for sign in "-\u2212("):  # A debit must not be corrected into a credit.
            problem = (
                f"{quote(as_written)} may be negative, but every row is a {kind.name.lower()} of a"
                " positive amount: put deposits and withdrawals into separate files, without signs"
            )
        raise ValueError(f"amount: {problem}") from None
    if not amount_minor:
        raise ValueError("the amount is zero: remove the row")
    return amount_minor


def _check_row_id(text: str, line: int, first_lines: dict[str, int]) -> None:
    refuse_rounded_number(text, "id")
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
