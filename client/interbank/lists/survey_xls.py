"""Surveys an .xls file, which is a stream of records ([MS-XLS]) in a compound file ([MS-CFB])."""

from collections.abc import Iterator, Sequence
from functools import partial
from struct import unpack, unpack_from

from interbank.lists.number_formats import BUILT_IN_CODES, UNKNOWN, changes_text
from interbank.lists.survey import HEIGHT_MIN_PT, WIDTH_MIN, Survey, missing_value, password_needed, unknown_format

_BEGIN, _PASSWORD, _FORMAT, _STYLE, _DIMENSIONS, _SEVERAL_NUMBERS = 0x809, 0x2F, 0x41E, 0xE0, 0x200, 0xBD
_FORMULA, _NUMBERS, _OTHER_VALUES = 0x6, (0x203, 0x27E), (0xFD, 0x204, 0xD6, 0x205)
_LAST_CALCULATION, _ROW, _IS_HIDDEN, _COLUMNS, _SHEET = 0x1C1, 0x208, 0x20, 0x7D, 0x85
_DEFAULT_HEIGHT, _DEFAULT_WIDTH = 0x225, 0x55
_HAS_OWN_HEIGHT, _UNITS_PER_POINT, _UNITS_PER_CHARACTER = 0x40, 20, 256
_SHEET_CELLS_MAX = 65_536 * 257
_LAST_SECTOR = 0xFFFFFFFA
_SMALL_STREAM_BYTES, _SMALL_SECTOR_BYTES, _ENTRY_BYTES = 4096, 64, 128


def survey_xls(content: bytes, survey: Survey) -> None:
    """Pass the cells of all sheets to ``survey``."""
    survey.check_size(len(content))
    book = _Book(survey)
    for kind, data in _records(_workbook_stream(content)):
        if kind in (_FORMULA, _SEVERAL_NUMBERS, *_NUMBERS, *_OTHER_VALUES):
            book.read_cells(kind, data)
        else:
            book.read_setting(kind, data)


class _Book:
    """Reads the records in their order, in which formats and rows precede their cells."""

    def __init__(self, survey: Survey) -> None:
        self._survey = survey
        self._codes = dict(BUILT_IN_CODES)
        self._formats: list[str] = []
        self._is_hidden: dict[int, bool] = {}
        self._is_hidden_by_default = False
        self._is_calculated = False
        """Programs that cannot calculate store 0 or an empty text as every formula's value."""

    def read_cells(self, kind: int, data: bytes) -> None:
        row, column, style = unpack_from("<3H", data)
        add_cell = partial(
            self._survey.add_cell, row + 1, is_hidden=self._is_hidden.get(row, self._is_hidden_by_default)
        )
        if kind in _OTHER_VALUES:
            add_cell(column + 1, code if changes_text(code := self._formats[style]) else "")
        elif kind == _SEVERAL_NUMBERS:
            for number, offset in enumerate(range(4, len(data) - 2, 6), column + 1):
                add_cell(number, self._formats[unpack_from("<H", data, offset)[0]])
        elif kind == _FORMULA:
            is_empty_text = data[6] == 3 and data[12:14] == b"\xff\xff"
            if not self._is_calculated and (is_empty_text or not any(data[6:14])):
                raise missing_value(row + 1, column + 1)
            add_cell(column + 1, self._formats[style], is_filled=not is_empty_text)
        else:
            add_cell(column + 1, self._formats[style])

    def read_setting(self, kind: int, data: bytes) -> None:
        if kind == _FORMAT:
            self._codes[unpack_from("<H", data)[0]] = data[5:].decode("utf-16-le" if data[4] & 1 else "latin-1")
        elif kind == _STYLE:
            self._formats.append(self._codes.get(unpack_from("<H", data, 2)[0], UNKNOWN))
        elif kind in (_ROW, _COLUMNS, _DEFAULT_HEIGHT, _DEFAULT_WIDTH):
            self._read_size(kind, data)
        elif kind == _SHEET:
            self._survey.list_sheet(data[:4])
        elif kind == _LAST_CALCULATION:
            self._is_calculated = any(data[4:])
        elif kind == _DIMENSIONS and len(data) == 14:  # The library reserves memory for what this record claims.
            _, height, _, width = unpack_from("<2I2H", data)
            if height * width > _SHEET_CELLS_MAX:
                raise unknown_format()
        elif kind == _BEGIN:
            self._survey.start_sheet()
            self._is_hidden, self._is_hidden_by_default = {}, False
        elif kind == _PASSWORD:
            raise password_needed()

    def _read_size(self, kind: int, data: bytes) -> None:
        if kind == _ROW:
            self._is_hidden[unpack_from("<H", data)[0]] = _is_row_hidden(data)
        elif kind == _COLUMNS:
            first, last, width, _, flags = unpack_from("<5H", data)
            is_hidden = bool(flags & 1) or width < WIDTH_MIN * _UNITS_PER_CHARACTER
            self._survey.hide_columns(first + 1, last + 1, is_hidden=is_hidden)
        elif kind == _DEFAULT_HEIGHT:
            flags, height = unpack_from("<2H", data)
            self._is_hidden_by_default = bool(flags & 2) or height < HEIGHT_MIN_PT * _UNITS_PER_POINT
        else:
            self._survey.hide_columns(1, is_hidden=unpack_from("<H", data)[0] < WIDTH_MIN)


def _is_row_hidden(data: bytes) -> bool:
    is_low = unpack_from("<H", data, 6)[0] < HEIGHT_MIN_PT * _UNITS_PER_POINT
    return bool(data[12] & _IS_HIDDEN or (is_low and data[12] & _HAS_OWN_HEIGHT))


def _records(stream: bytes) -> Iterator[tuple[int, bytes]]:
    position = 0
    while position + 4 <= len(stream):
        kind, length = unpack_from("<2H", stream, position)
        position += 4 + length
        yield kind, stream[position - length : position]


def _workbook_stream(content: bytes) -> bytes:
    [shift] = unpack_from("<H", content, 30)
    if shift not in (9, 12):
        raise unknown_format()
    size = 1 << shift
    sectors = memoryview(content)[size:]
    table_count, directory_start, _, _, small_table_start, _, next_index = unpack_from("<7I", content, 44)
    if table_count * size > len(content):
        raise unknown_format()

    table_sectors = [*unpack_from("<109I", content, 76)]
    while len(table_sectors) < table_count:
        *more, next_index = _numbers(sectors[next_index * size :][:size])
        table_sectors += more
    table = _numbers(b"".join(sectors[index * size :][:size] for index in table_sectors[:table_count]))

    directory = _follow(sectors, size, table, directory_start)
    for offset in range(0, len(directory), _ENTRY_BYTES):
        name = directory[offset : offset + 64].decode("utf-16-le", "replace").partition("\0")[0].lower()
        start, length = unpack_from("<2I", directory, offset + 116)
        if name == "encryptedpackage":  # an .xlsx file with a password
            raise password_needed()
        if name == "workbook" and length >= _SMALL_STREAM_BYTES:
            return _follow(sectors, size, table, start)[:length]
        if name == "workbook":
            small_sectors = _follow(sectors, size, table, unpack_from("<I", directory, 116)[0])
            small_table = _numbers(_follow(sectors, size, table, small_table_start))
            return _follow(memoryview(small_sectors), _SMALL_SECTOR_BYTES, small_table, start)[:length]
    raise unknown_format()


def _numbers(data: bytes | memoryview) -> Sequence[int]:
    return unpack(f"<{len(data) // 4}I", data)


def _follow(sectors: memoryview, size: int, table: Sequence[int], index: int) -> bytes:
    """Join the chain of sectors that begins at ``index``."""
    chain: list[memoryview] = []
    while index <= _LAST_SECTOR:
        if len(chain) * size > len(sectors):  # a cycle
            raise unknown_format()
        chain.append(sectors[index * size :][:size])
        index = table[index]
    return b"".join(chain)
