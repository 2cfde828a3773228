"""Turns the one filled sheet of an .xlsx, .xls or .ods file into rows of text."""

import io
import re
import struct
import zlib
from collections.abc import Sequence
from decimal import Decimal
from xml.parsers.expat import ExpatError
from zipfile import BadZipFile

from python_calamine import (
    CalamineError,
    CalamineSheet,
    CalamineWorkbook,
    CellError,
    SheetTypeEnum,
    SheetVisibleEnum,
)

from interbank.lists.number_formats import changes_text, read_format
from interbank.lists.rows import Area, ListError, MaskedText, Row, TypedCell, name_cell
from interbank.lists.survey import Survey, unknown_format
from interbank.lists.survey_xls import survey_xls
from interbank.lists.survey_xml import survey_archive
from interbank.sanitize import quote

_DIGITS = 15
"""A spreadsheet keeps this many digits. Further ones are the noise of binary arithmetic, as in 0.1 + 0.2."""
_DECIMALS = 7
"""A difference keeps the noise of its larger operands: 100 - 91.9 is 8.09999999999999."""
_PLAIN = re.compile("|general|@|#|(?P<zeros>0{1,40})", re.IGNORECASE)
_DAMAGE = (
    *(CalamineError, BadZipFile, ExpatError, zlib.error, struct.error),
    *(ValueError, LookupError, ArithmeticError, EOFError, OSError, RuntimeError),
)


def read_workbook(content: bytes, rows_max: int) -> tuple[list[Row], list[Area]]:
    """Return the filled rows, which all have the same length, and the merged cells. Raises `ListError`."""
    survey = Survey(rows_max)
    try:
        if content.startswith(b"PK"):
            survey_archive(content, survey)
        else:
            survey_xls(content, survey)
        with CalamineWorkbook.from_filelike(io.BytesIO(content)) as book:
            return _read_book(book, survey)
    except ListError:
        raise
    except BaseException as error:
        # The class of a panic in the library is not an Exception, and cannot be imported.
        if isinstance(error, _DAMAGE) or type(error).__name__ == "PanicException":
            raise unknown_format() from None
        raise


def _read_book(book: CalamineWorkbook, survey: Survey) -> tuple[list[Row], list[Area]]:
    name, rows, merged = "", list[Row](), list[Area]()
    for entry in book.sheets_metadata:
        if entry.typ != SheetTypeEnum.WorkSheet:
            continue
        sheet = book.get_sheet_by_name(entry.name, load_merged_cells=not survey.merged)
        if not (found := _read_sheet(sheet, survey)):
            continue
        if rows:
            raise ListError(
                1,
                f"the workbook has several filled sheets, such as {quote(name)} and {quote(entry.name)}: delete"
                " all but one, including the hidden ones, or save the list as CSV",
            )
        if entry.visible != SheetVisibleEnum.Visible:
            raise ListError(1, f"the sheet {quote(entry.name)} is hidden: show it if it should count")
        name, rows = entry.name, found
        merged = (
            survey.merged[name]
            if survey.merged
            else [
                Area(range(top + 1, bottom + 2), range(left + 1, right + 2))
                for (top, left), (bottom, right) in sheet.merged_cell_ranges
            ]
        )
    return rows, merged


def _read_sheet(sheet: CalamineSheet, survey: Survey) -> list[Row]:
    rows = []
    grid: Sequence[Sequence[object]] = sheet.to_python(skip_empty_area=False, preserve_errors=True)
    for line, values in enumerate(grid, 1):
        cells = [_to_text(value, line, column, survey) for column, value in enumerate(values, 1)]
        if any(cells):
            rows.append(Row(line, cells))
    return rows


def _to_text(value: object, line: int, column: int, survey: Survey) -> str:
    if isinstance(value, str):
        if (text := value.strip()) and changes_text(survey.formats.get((line, column), "")):
            return MaskedText(text, name_cell(line, column), "text in a special format")
        return text
    place = name_cell(line, column)
    if isinstance(value, CellError):
        raise ListError(line, f"the cell {place} has the error {quote(value.value)}: correct it")
    if isinstance(value, bool):
        return TypedCell(str(value).upper(), place, "a truth value")
    if not isinstance(value, int | float):
        return TypedCell(str(value), place, "a date or a time")
    return _number_to_text(value, place, survey.formats.get((line, column), ""))


def _number_to_text(value: float, place: str, code: str) -> str:
    # In a large number, the digits beyond the fifteenth could be those of an amount.
    number = Decimal(f"{round(value, _DECIMALS) or 0:.{_DIGITS}g}" if abs(value) < 1e10 else repr(value))
    if "%" in code:
        return TypedCell(f"{value:.2%}", place, "a percentage")
    if not abs(value) < 10**_DIGITS:
        return TypedCell(str(number), place, f"a number that the spreadsheet has rounded to {_DIGITS} digits")
    if not (look := read_format(code, value)):
        return TypedCell(str(number), place, "a date or another value in a special format")
    if number != int(number):
        is_shown = look.decimals is None or len(f"{number:f}".partition(".")[2]) <= look.decimals
        kind = "a number with decimals" if is_shown else "a number with more decimals than it shows"
        return TypedCell(f"{number:f}", place, kind, number if is_shown else None, look.unit)
    if plain := _PLAIN.fullmatch(code):
        return str(int(number)).zfill(len(plain["zeros"] or ""))
    return TypedCell(str(int(number)), place, "a number that is shown in a special format", number, look.unit)
