"""Measures a workbook before python-calamine reads it, and finds what that library does not report.

The library allocates every cell up to the last filled one, so a file of 5 kB could end the process. It also takes
a formula without a value for an empty cell, and it tells nothing about formats or hidden cells.
"""

from interbank.lists.rows import HEAD_ROWS_MAX, Area, ListError, name_cell, too_many_rows

WIDTH_MIN, HEIGHT_MIN_PT = 1, 3
"""A narrower column, in characters, or a lower row has been dragged shut."""
_SHEETS_MAX = 20
_COLUMNS_MAX = 16_384


class Survey:
    """The size and the number formats of a workbook. Each method raises `ListError` once a limit is passed."""

    def __init__(self, rows_max: int) -> None:
        self.formats: dict[tuple[int, int], str] = {}
        """The code of each number's format, and of each format that changes a text, by the row and the column."""
        self.merged: dict[str, list[Area]] = {}
        """The merged cells of each sheet of an .ods file, for which the library does not report them."""
        self._sheets: set[object] = set()
        self._hidden_columns = bytearray(_COLUMNS_MAX + 1)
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

    def list_sheet(self, reference: object) -> None:
        """Note an entry in the list of sheets. The library reads a sheet once for each entry that refers to it."""
        if reference in self._sheets:
            raise unknown_format()
        self._sheets.add(reference)
        if len(self._sheets) > _SHEETS_MAX:
            raise ListError(1, f"the workbook has more than {_SHEETS_MAX} sheets: delete all but the list")

    def hide_columns(self, first: int, last: int = _COLUMNS_MAX, *, is_hidden: bool = True) -> None:
        """Note whether these columns of the current sheet are hidden, before its cells are added."""
        count = len(range(_COLUMNS_MAX + 1)[first : last + 1])
        self._hidden_columns[first : last + 1] = bytes([is_hidden]) * count

    def start_sheet(self) -> None:
        """Note that the following cells belong to another sheet."""
        self._cells_left -= self._height * self._width
        self._hidden_columns = bytearray(_COLUMNS_MAX + 1)
        self._filled_rows = self._last_filled_row = self._height = self._width = 0

    def add_cell(
        self, row: int, column: int, number_format: str = "", *, is_filled: bool = True, is_hidden: bool = False
    ) -> None:
        """Note a cell that has a value, which may be a formula's empty text. Numbers are counted from 1.

        ``is_hidden`` describes its row. Whoever has filtered a list may or may not want such a row to count.
        """
        if is_filled and is_hidden:
            raise ListError(row, f"row {row} is hidden or filtered out: show it if it should count, or delete it")
        if is_filled and column <= _COLUMNS_MAX and self._hidden_columns[column]:
            raise ListError(
                row,
                f"the column of {name_cell(row, column)} is hidden: show it if it should count, or delete it",
            )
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
