"""Splits a CSV file into rows, without ever holding all of its text."""

import csv
import re
from collections.abc import Iterator
from itertools import islice

from interbank.lists.rows import HEAD_ROWS_MAX, Choices, Layout, ListError, Row
from interbank.text_files import EncodingError, open_text

_SEPARATORS = ";,|\t"
_LINE_MAX = 65_535
"""The parser blocks all other threads for as long as it works on one line."""
_LINES_MAX, _CELLS_MAX = 1_100_000, 10_000_000
"""They include the empty ones, of which Excel saves a whole sheet if a column is formatted."""
_SEPARATOR_HINT = re.compile(r'"?sep=."?\n', re.IGNORECASE)
_END_OF_FILE_MARK = "\x1a"


class CsvFile:
    """The filled rows of a CSV file, which can be iterated repeatedly. Raises `ListError`."""

    def __init__(self, content: bytes, layout: Layout, choices: Choices) -> None:
        self._content, self._choices = content, choices
        self.separator = ","
        head = [*islice((line for line in self._lines() if line.strip(f"{_SEPARATORS} \n")), HEAD_ROWS_MAX)]
        if head and head[0].lstrip().lower().startswith(("<?xml", "<!doctype", "<html", "<table")):
            raise ListError(1, "the file is XML or a web page: open it in a spreadsheet, and save it as .xlsx")
        self.separator = _find_separator(head, layout)

    def __iter__(self) -> Iterator[Row]:
        reader, line = csv.reader(self._lines(), delimiter=self.separator, strict=True, skipinitialspace=True), 1
        try:
            for cells in reader:
                if "".join(cells).strip():
                    yield Row(line, [*map(str.strip, cells)])
                line = reader.line_num + 1
        except csv.Error as error:
            raise ListError(line, f"the row is not valid CSV ({error}); check its quotation marks") from None

    def _lines(self) -> Iterator[str]:
        cell_count = 0
        try:
            with open_text(self._content, self._choices.encoding) as text:
                for number, line in enumerate(iter(lambda: text.readline(_LINE_MAX + 1), ""), 1):
                    if len(line) > _LINE_MAX:
                        raise ListError(number, f"the line has more than {_LINE_MAX:,} characters; shorten it")
                    cell_count += line.count(self.separator)
                    if number > _LINES_MAX or cell_count > _CELLS_MAX:
                        raise ListError(number, "the file has too many cells: delete the empty rows and columns")
                    is_marker = line == _END_OF_FILE_MARK or (number == 1 and _SEPARATOR_HINT.fullmatch(line))
                    yield "\n" if is_marker else line
        except EncodingError as error:
            advice = "" if self._choices.encoding else f", or {self._choices.encoding_advice}"
            raise ListError(error.line, f"the file {error.without_line}{advice}") from None


def _find_separator(head: list[str], layout: Layout) -> str:
    """Return the separator that reveals the most known columns in one line, or else the first that occurs."""

    def rate(candidate: tuple[str, str]) -> int:
        line, separator = candidate
        return layout.count_known(line.replace('"', "").split(separator))

    candidates = [(line, separator) for line in head for separator in _SEPARATORS if separator in line]
    return max(candidates, key=rate, default=("", ","))[1]
