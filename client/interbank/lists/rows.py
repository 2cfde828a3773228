"""The rows of a list, the description of its columns, and its errors."""

import re
from collections.abc import Collection, Sequence
from decimal import Decimal
from typing import NamedTuple

HEAD_ROWS_MAX = 20
"""The header must be among this many filled rows."""


class Row(NamedTuple):
    """A filled row. ``line`` is its first line in a CSV file, or its number in a sheet, counted from 1."""

    line: int
    cells: list[str]


class Area(NamedTuple):
    """The rows and the columns of cells that are merged into one, counted from 1."""

    lines: range
    columns: range

    def __str__(self) -> str:
        return f"{name_cell(self.lines[0], self.columns[0])}:{name_cell(self.lines[-1], self.columns[-1])}"


class Layout(NamedTuple):
    """The columns of one kind of list, and its limit. The first required column says whose row it is."""

    required: Sequence[str]
    optional: Sequence[str]
    rows_max: int
    amount: str = ""
    """The column that contains amounts."""
    references: Collection[str] = ()
    """The columns in which a small number is usual, and therefore not taken for the decimals of the amount."""
    needs_header: bool = True
    """If not, a list without a header has its columns in the order of ``required`` and ``optional``."""

    def count_known(self, titles: Sequence[str]) -> int:
        """Return how many of the columns are among ``titles``."""
        known = {*map(fold_column_name, (*self.required, *self.optional))}
        return len(known.intersection(map(fold_column_name, titles)))


class Choices(NamedTuple):
    """What the user has said about a file, and the advice that tells her how to say it where she is."""

    encoding: str = ""
    ignored: Collection[str] = ()
    encoding_advice: str = "specify its encoding"
    column_advice: str = "rename or remove it"


NO_CHOICES = Choices()


class TypedCell(str):
    """A cell of a workbook whose text in a CSV file would depend on its format or on the user's language."""

    kind: str
    """What the cell is, such as "a date"."""
    number: Decimal | None
    """Its value, if that can be an amount."""
    unit: str
    """The text that is shown beside the number, such as the symbol of a currency."""
    place: str
    """The cell's name, such as ``B7``."""

    def __new__(cls, text: str, place: str, kind: str, number: Decimal | None = None, unit: str = "") -> TypedCell:
        """Return a cell that otherwise acts as ``text``."""
        cell = super().__new__(cls, text)
        cell.place, cell.kind, cell.number, cell.unit = place, kind, number, unit
        return cell


class MaskedText(TypedCell):
    """A text that its format hides or adds to. It is no amount, but counts as stored in any other column."""


class ListError(ValueError):
    """A list cannot be read at all. ``unknown_columns`` are the titles that the user may choose to ignore."""

    def __init__(self, line: int, message: str, unknown_columns: Sequence[str] = ()) -> None:
        super().__init__(message)
        self.line, self.unknown_columns = line, unknown_columns


class WrongLength(ListError):
    """A list has no rows, or too many."""


def too_many_rows(line: int, rows_max: int) -> WrongLength:
    """Return the error for a list that exceeds its limit."""
    return WrongLength(line, f"the list has more than {rows_max:,} rows: split it")


def fold_column_name(name: str) -> str:
    """Return the name of a column without its case and word separators: ``End-to-end ID`` is ``endtoendid``."""
    return re.sub(r"[\s_-]", "", name.lower())


def name_cell(row: int, column: int) -> str:
    """Return the name by which a spreadsheet knows a cell, such as ``B7``. Both numbers are counted from 1."""
    letters = ""
    while column:
        column, letter = divmod(column - 1, 26)
        letters = chr(ord("A") + letter) + letters
    return f"{letters}{row}"
