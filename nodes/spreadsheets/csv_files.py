"""Reads the CSV files that operators save from spreadsheets."""

import csv
import io
import re
from collections.abc import Sequence
from pathlib import Path

from interbank.sanitize import quote
from interbank.spreadsheets import EncodingError, Header, blank_if_marker, choose_encoding, detect_separator
from nodes.common.errors import CommandError

IGNORE_ADVICE = "rename or remove it, or pass `--ignore-column NAME` if it does not affect what a row means"
"""The advice for an unknown column, from a command that has this option."""
_SPLIT_AMOUNT = re.compile(r"[^\d,]*\d+,\d{1,3}(\.\d+)?( ?[A-Z]{3}| ?[^\w\s])?")
_ROUNDED_NUMBER = re.compile(r"[0-9]([.,][0-9]+)?E\+[0-9]+")
"""How Excel saves a number of twelve or more digits."""


class UnreadableCsv(ValueError):
    """A file is not CSV text. ``line`` is the line at which reading it failed."""

    def __init__(self, line: int, message: str) -> None:
        super().__init__(message)
        self.line = line


def read_csv(path: Path, encoding: str) -> tuple[str, list[tuple[int, list[str]]]]:
    """Like `split_csv`, for the file of a command. Raises `CommandError`."""
    try:
        return split_csv(path.read_bytes(), encoding)
    except UnreadableCsv as error:
        raise CommandError(f"{path}, line {error.line}: {error}") from None


def split_csv(content: bytes, encoding: str) -> tuple[str, list[tuple[int, list[str]]]]:
    """Return the separator, and the line number and the cells of each filled row. Raises `UnreadableCsv`."""
    rows, line = [], 1
    try:
        codec = choose_encoding(content, encoding, "`--encoding windows-1252`")
        lines = io.TextIOWrapper(io.BytesIO(content), codec).readlines()
        separator = detect_separator("".join(lines))
        unmarked = (blank_if_marker(text, number) for number, text in enumerate(lines, 1))
        reader = csv.reader(unmarked, delimiter=separator, strict=True, skipinitialspace=True)
        for row in reader:
            if any(cells := [cell.strip() for cell in row]):
                rows.append((line, cells))
            line = reader.line_num + 1
    except EncodingError as error:
        raise UnreadableCsv(error.line, f"the file {error}") from None
    except csv.Error as error:
        raise UnreadableCsv(line, f"the row is not valid CSV ({error}); check its quotation marks") from None
    return separator, rows


def refuse_split_amount(header: Header, cells: Sequence[str], separator: str, column: str) -> None:
    """Raise ValueError if the amount in ``column`` may continue in the next cell.

    In a row that lacks its last value, an unquoted 12,50 would be read as 12.
    """
    if separator == "," and column in header.columns:
        amount, *following = cells[header.columns.index(column) :]
        if following and _SPLIT_AMOUNT.fullmatch(joined := f"{amount},{following[0]}"):
            raise ValueError(
                f"if {quote(joined)} is one amount, quote it; otherwise write the {column} with its decimals"
            )


def refuse_rounded_number(cell: str, column: str) -> None:
    """Raise ValueError if a spreadsheet has treated the identifier in ``column`` as a number, and rounded it."""
    if _ROUNDED_NUMBER.fullmatch(cell):
        raise ValueError(f"a spreadsheet has rounded the {column} to {cell}; format its column as text")
