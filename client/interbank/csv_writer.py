"""The writer of all CSV exports. It formats amounts and times, and keeps text from running as a formula."""

import csv
from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime
from types import SimpleNamespace
from typing import Literal, NamedTuple

from interbank.money import format_amount
from interbank.sanitize import escape_formula

Dialect = Literal["standard", "de"]
"""``standard`` is RFC 4180 with decimal points and ISO 8601 times. ``de`` suits a German spreadsheet program."""


class Amount(NamedTuple):
    """A cell with an amount in minor units, which is written in major units. None leaves the cell empty."""

    minor: int | None
    currency: str


Cell = str | int | Amount | datetime | None
"""A time is written in its own time zone."""
Row = Sequence[Cell]


class CsvWriter:
    """Formats one CSV document piece by piece. Its header precedes the first text that any method returns.

    ``with_bom`` adds a byte order mark, without which Excel does not recognize UTF-8. The German dialect always
    has one.
    """

    def __init__(self, columns: Sequence[str], dialect: Dialect = "standard", *, with_bom: bool = False) -> None:
        self._is_german = dialect == "de"
        separator = ";" if self._is_german else ","
        self._header = ("\ufeff" if with_bom or self._is_german else "") + separator.join(columns) + "\r\n"
        # An import that splits at both semicolons and commas would divide an amount that is not quoted.
        self._writer = csv.writer(
            SimpleNamespace(write=str),  # `writerow` returns the result of `write`.
            delimiter=separator,
            quoting=csv.QUOTE_ALL if self._is_german else csv.QUOTE_MINIMAL,
        )

    def format_row(self, row: Row) -> str:
        """Return the text of the next row."""
        return self._take_header() + str(self._writer.writerow(map(self._format_cell, row)))

    def encode(self, rows: Iterable[Row]) -> Iterator[str]:
        """Yield the text of each of the next rows."""
        return map(self.format_row, rows)

    def finish(self) -> str:
        """Return the rest of a complete document, which is its header if it has no rows."""
        return self._take_header()

    def abandon(self, reason: str) -> str:
        """Return a last row that says why the rest is missing."""
        return self.format_row([f"Incomplete: {reason}"])

    def _take_header(self) -> str:
        header, self._header = self._header, ""
        return header

    def _format_cell(self, cell: Cell) -> str:
        if isinstance(cell, str):
            # An English spreadsheet program splits a German file at its commas, whatever is quoted.
            return ",".join(map(escape_formula, cell.split(","))) if self._is_german else escape_formula(cell)
        if isinstance(cell, Amount):
            number = "" if cell.minor is None else format_amount(cell.minor, cell.currency).replace(",", "")
            return number.replace(".", ",") if self._is_german else number
        if isinstance(cell, datetime):
            return f"{cell:%d.%m.%Y %H:%M:%S}" if self._is_german else cell.isoformat(timespec="seconds")
        return "" if cell is None else str(cell)
