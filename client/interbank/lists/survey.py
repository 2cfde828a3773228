"""Measures a workbook before python-calamine reads it, and finds what that library does not report.

The library allocates every cell up to the last filled one, so a file of 5 kB could end the process. It also takes
a formula without a value for an empty cell, and it tells nothing about the format of a number.
"""

import math
import re
from collections.abc import Mapping

from interbank.lists.rows import HEAD_ROWS_MAX, ListError, name_cell, too_many_rows
from interbank.money import EXPONENTS, own_units

PERCENT, OTHER, UNKNOWN = "%", "other", "unknown"
"""The kinds of number formats, apart from those such as ``00000``, which pad a number with zeros.

A date is stored as a number, and has too many formats to list, so only those of numbers are known.
"""
_BUILT_IN_FORMATS = {0: "", 1: "", 9: PERCENT, 10: PERCENT, 49: ""}
_BUILT_IN_FORMATS |= dict.fromkeys([*range(2, 9), *range(11, 14), *range(37, 45), 48, *range(59, 63)], OTHER)
_UNITS = {unit for currency in EXPONENTS for unit in own_units(currency)}
_UNSHOWN = re.compile(r'[_*].|\[\$(?P<unit>[^]-]*)[^]]*]|\[[^]]*]|["\\]')
"""The padding, the colours, the language and the quoting in a format's code."""
_LITERALS = re.compile(r'"[^"]*"|[\\_*].|\[[^]]*]|e[+-]', re.IGNORECASE)
"""The parts of a format's code in which a letter does not stand for a part of a date."""
_SHOWN_DIGITS_MAX = 40


class Unit(str):
    """The kind of a format that shows a currency. Its text is that currency's code or symbol."""

    __slots__ = ()


class Survey:
    """The size and the number formats of a workbook. Each method raises `ListError` once a limit is passed."""

    def __init__(self, rows_max: int) -> None:
        self.formats: dict[tuple[int, int], str] = {}
        """The format of each number that is not shown in plain digits, by its row and its column."""
        self._rows_max = rows_max
        self._cells_left = 1_000_000 + 10 * rows_max
        self._bytes_max = 16 * 2**20 + 1024 * rows_max
        self._filled_rows = self._last_filled_row = self._height = self._width = 0

    def check_size(self, unpacked_bytes: int) -> None:
        """Check the size of the file's parts, or of its texts with all their repetitions."""
        if unpacked_bytes > self._bytes_max:
            raise ListError(
                1,
                f"the workbook unpacks to more than {self._bytes_max >> 20} MiB, which is too large for a list of"
                f" at most {self._rows_max:,} rows: split it, or save it as CSV",
            )

    def start_sheet(self) -> None:
        """Note that the following cells belong to another sheet."""
        self._cells_left -= self._height * self._width
        self._filled_rows = self._last_filled_row = self._height = self._width = 0

    def add_cell(
        self, row: int, column: int, number_format: str = "", *, is_filled: bool = True, is_hidden: bool = False
    ) -> None:
        """Note a cell that has a value, which may be a formula's empty text. Numbers are counted from 1.

        ``is_hidden`` describes its row. Whoever has filtered a list may or may not want such a row to count.
        """
        if is_filled and is_hidden:
            raise ListError(row, f"row {row} is hidden or filtered out: show it if it should count, or delete it")
        if row > self._height or column > self._width:
            self._height, self._width = max(row, self._height), max(column, self._width)
            if self._height * self._width > self._cells_left:
                raise ListError(
                    row,
                    f"the sheet extends to the cell {name_cell(self._height, self._width)}, which is too far:"
                    " delete the rows and columns outside the list",
                )
        if is_filled and row != self._last_filled_row:
            self._last_filled_row = row
            self._filled_rows += 1
            if self._filled_rows > self._rows_max + HEAD_ROWS_MAX:
                raise too_many_rows(row, self._rows_max)
        if is_filled and number_format:
            self.formats[row, column] = number_format


def classify_format(format_id: int, codes: Mapping[int, str]) -> str:
    """Return the entry in `Survey.formats` for one of Excel's formats. ``codes`` are those that a file defines."""
    if (code := codes.get(format_id)) is None:
        return _BUILT_IN_FORMATS.get(format_id, UNKNOWN)
    if code.lower() in ("", "general", "@", "#", "0"):
        return ""
    if re.fullmatch("0{2,40}", code):
        return code
    if "%" in code:
        return PERCENT
    symbols = _LITERALS.sub(" ", code).lower().replace("general", "0")
    words = re.findall(r"[^\W\d]+", symbols)
    if not re.search("[0#?]", symbols) or not _UNITS.issuperset(words):
        return UNKNOWN
    return _find_unit(_UNSHOWN.sub(r"\g<unit>", code))


def classify_shown(text: str, value: float) -> str:
    """Return the entry in `Survey.formats` for a number that is shown as ``text``, which may round it."""
    digits = re.sub(r"\D", "", text)[:_SHOWN_DIGITS_MAX]
    if not digits:  # Accountants show zero as a dash.
        return _find_unit(text) if value == 0 and "-" in text else UNKNOWN
    for decimals in range(len(digits) + 1):
        if math.isclose(int(digits), abs(value) * 10**decimals, abs_tol=0.51):
            return _find_unit(text)
    return UNKNOWN


def _find_unit(text: str) -> str:
    """Return the `Unit` in the text that shows a number, or else `OTHER`."""
    for word in re.findall(r"[^\s\d.,#?()+;@-]+", text):
        for unit in word, word[-1]:  # A symbol can follow its country, as in CA$.
            if unit.lower() in _UNITS and (unit == word or not unit.isalpha()):
                return Unit(unit)
    return OTHER


def missing_value(row: int, column: int) -> ListError:
    """Return the error for a formula that no spreadsheet has calculated."""
    return ListError(
        row,
        f"the cell {name_cell(row, column)} has a formula without a stored value: open the workbook in a"
        " spreadsheet, recalculate it, and save it",
    )


def password_needed() -> ListError:
    """Return the error for an encrypted workbook."""
    return ListError(1, "the workbook is protected by a password: save a copy without the password")


def unknown_format() -> ListError:
    """Return the error for a file that only begins like a workbook."""
    return ListError(1, "the file is damaged, or is no .xlsx, .xls or .ods workbook: save it as one, or as CSV")
