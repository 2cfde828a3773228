"""Turns the one filled sheet of an .xlsx, .xls or .ods file into rows of text."""

import io
import struct
import zlib
from collections.abc import Sequence
from decimal import Decimal
from xml.parsers.expat import ExpatError
from zipfile import BadZipFile

from python_calamine import CalamineError, CalamineSheet, CalamineWorkbook, CellError, SheetTypeEnum

from interbank.lists.rows import ListError, Row, TypedCell, name_cell
from interbank.lists.survey import OTHER, PERCENT, UNKNOWN, Survey, Unit, unknown_format
from interbank.lists.survey_xls import survey_xls
from interbank.lists.survey_xml import survey_archive
from interbank.sanitize import quote

_DIGITS = 15
"""A spreadsheet keeps this many digits. Further ones are the noise of binary arithmetic, as in 0.1 + 0.2."""
_DAMAGE = (
    *(CalamineError, BadZipFile, ExpatError, zlib.error, struct.error),
    *(ValueError, LookupError, ArithmeticError, EOFError, OSError, RuntimeError),
)


def read_workbook(content: bytes, rows_max: int) -> list[Row]:
    """Return the filled rows, which all have the same length. Raises `ListError`."""
    survey = Survey(rows_max)
    try:
        if content.startswith(b"PK"):
            survey_archive(content, survey)
        else:
            survey_xls(content, survey)
        with CalamineWorkbook.from_filelike(io.BytesIO(content)) as book:
            names = [sheet.name for sheet in book.sheets_metadata if sheet.typ == SheetTypeEnum.WorkSheet]
            sheets = {
                name: _read_sheet(book.get_sheet_by_name(name, load_merged_cells=False), survey) for name in names
            }
    except ListError:
        raise
    except BaseException as error:
        # The class of a panic in the library is not an Exception, and cannot be imported.
        if isinstance(error, _DAMAGE) or type(error).__name__ == "PanicException":
            raise unknown_format() from None
        raise
    filled = [name for name, rows in sheets.items() if rows]
    if len(filled) > 1:
        raise ListError(
            1,
            f"the workbook has several filled sheets, {', '.join(map(quote, filled[:5]))}: delete all but one,"
            " including the hidden ones, or save the list as CSV",
        )
    return sheets[filled[0]] if filled else []


def _read_sheet(sheet: CalamineSheet, survey: Survey) -> list[Row]:
    rows = []
    grid: Sequence[Sequence[object]] = sheet.to_python(skip_empty_area=False, preserve_errors=True)
    for line, values in enumerate(grid, 1):
        cells = [
            value.strip() if isinstance(value, str) else _to_text(value, line, column, survey)
            for column, value in enumerate(values, 1)
        ]
        if any(cells):
            rows.append(Row(line, cells))
    return rows


def _to_text(value: object, line: int, column: int, survey: Survey) -> str:
    if isinstance(value, CellError):
        raise ListError(line, f"the cell {name_cell(line, column)} has the error {quote(value.value)}: correct it")
    if isinstance(value, bool):
        return TypedCell(str(value).upper(), "a truth value")
    if not isinstance(value, int | float):
        return TypedCell(str(value), "a date or a time")
    return _number_to_text(value, survey.formats.get((line, column), ""))


def _number_to_text(value: float, number_format: str) -> str:
    # In a large number, the digits beyond the fifteenth could be those of an amount.
    number = Decimal(f"{value:.{_DIGITS}g}" if abs(value) < 1e10 else repr(value))
    unit = number_format if isinstance(number_format, Unit) else ""
    if number_format == PERCENT:
        return TypedCell(f"{value:.2%}", "a percentage")
    if not abs(value) < 10**_DIGITS:
        return TypedCell(str(number), f"a number that the spreadsheet has rounded to {_DIGITS} digits")
    if number_format == UNKNOWN:
        return TypedCell(str(number), "a date or another value in a special format")
    if number != int(number):
        return TypedCell(f"{number:f}", "a number with decimals", number, unit)
    if number_format == OTHER or unit:
        return TypedCell(str(int(number)), "a number that is shown in a special format", number, unit)
    return str(int(number)).zfill(len(number_format))
