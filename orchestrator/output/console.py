"""Printing of tables and results.

Every table passes through `stream_table`. Output to a pipe is plain text, with one row per line. On a terminal,
the rich library measures, wraps and styles the text, and it is imported only in that case. Its class `Table` is
not used, because it keeps all rows in memory and is many times slower. Text is never interpreted as markup or as
escape sequences.
"""

import json
import re
import shutil
import sys
import tempfile
import textwrap
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

import click
lazy from rich.cells import cell_len
lazy from rich.console import Console
lazy from rich.text import Text

from interbank.sanitize import escape_unprintable

_GAP = 2
_INDENT = "    "
_NUMBER = re.compile(r"[+-]?([^\w\s]|[A-Z]{3} )?[0-9,]+(\.[0-9]+)?(%| [a-zA-Z]{1,2})?")
"""Also matches an amount, and a number with its unit."""
_IN_MEMORY_MAX_BYTES = 1024**2
_LAST_COLUMN_MIN = 16
_ELLIPSIS = "..."


def print_result(output: str, message: str, **fields: object) -> None:
    """Print the result of a command: ``message`` on stderr, or with ``-o json``, ``fields`` as JSON on stdout."""
    if output == "json":
        click.echo(json.dumps(fields, ensure_ascii=False))
    else:
        click.echo(message, err=True)


def render_table(rows: Iterable[Sequence[str]]) -> list[str]:
    """Return all the lines of `stream_table`."""
    return list(stream_table(rows))


def stream_table(rows: Iterable[Sequence[str]]) -> Iterator[str]:
    """Yield the lines of a table for stdout, to be printed with `click.echo`.

    A first row in capitals is the header. Columns of numbers are aligned to the right. Free text, such as a memo,
    belongs in the last column: on a terminal it wraps within that column, and nothing is ever truncated.
    The rows of a long table wait in a temporary file until the widths of the columns are known.
    """
    is_terminal = sys.stdout.isatty()
    columns = _Columns(_count_cells if is_terminal else len)
    with tempfile.SpooledTemporaryFile(_IN_MEMORY_MAX_BYTES) as spool:
        for row in rows:
            cells = [escape_unprintable(cell) for cell in row]
            columns.widen(cells)
            spool.write("\t".join(cells).encode() + b"\n")  # An escaped cell contains neither separator.
        spool.seek(0)
        padded = (columns.pad(line[:-1].decode().split("\t")) for line in spool)
        yield from _draw_on_terminal(padded, columns.widths) if is_terminal else map(_join, padded)


class _Columns:
    """The width and the alignment of each column, as far as the rows have been seen."""

    def __init__(self, measure: Callable[[str], int]) -> None:
        self._measure = measure
        self.widths: list[int] = []
        self._is_numeric: dict[int, bool] = {}
        """Has an entry for each column that has a value below the first row."""

    def widen(self, row: Sequence[str]) -> None:
        widths = [self._measure(cell) for cell in row]
        if not self.widths:
            self.widths = widths
            return
        self.widths = [max(pair) for pair in zip(self.widths, widths, strict=True)]
        for column, cell in enumerate(row):
            if cell not in ("", "-") and self._is_numeric.get(column, True):
                self._is_numeric[column] = bool(_NUMBER.fullmatch(cell))

    def pad(self, row: Sequence[str]) -> list[str]:
        cells = []
        for column, cell in enumerate(row):
            padding = " " * (self.widths[column] - self._measure(cell))
            cells.append(padding + cell if self._is_numeric.get(column) else cell + padding)
        return cells


def _join(cells: Sequence[str]) -> str:
    return (" " * _GAP).join(cells).rstrip()


def _draw_on_terminal(padded_rows: Iterable[Sequence[str]], widths: Sequence[int]) -> Iterator[str]:
    console, terminal_width = Console(), shutil.get_terminal_size().columns
    indent = sum(width + _GAP for width in widths[:-1])
    room = terminal_width - indent - _GAP  # The margin is for currency symbols, which `fit_terminal` counts twice.
    can_wrap_in_column = indent >= len(_INDENT) and room >= _LAST_COLUMN_MIN
    for number, cells in enumerate(padded_rows):
        lines = [_join(cells)]
        if _count_safely(lines[0]) > terminal_width:
            if can_wrap_in_column:
                first, *rest = Text(cells[-1].rstrip()).wrap(console, room, overflow="fold")
                lines = [_join([*cells[:-1], first.plain])]
                lines += [(" " * indent + part.plain).rstrip() for part in rest]
            lines = fit_terminal(lines)
        # A header that does not fit stays plain, because wrapping it again would split its escape sequences.
        if number == 0 and len(lines) == 1 and "".join(cells).isupper() and console.color_system:
            lines = [click.style(lines[0], bold=True)]
        yield from lines


def _count_cells(text: str) -> int:
    """Return the width of ``text`` on a terminal, where a Chinese character takes two cells and an accent none."""
    if text.isascii():
        return len(text)
    return cell_len(text)


def fits_terminal(rows: Sequence[Sequence[str]]) -> bool:
    """Return whether `render_table` needs only one line for each row, as it always does in a pipe."""
    if not sys.stdout.isatty():
        return True
    return sum(width + _GAP for width in _safe_widths(rows)) <= shutil.get_terminal_size().columns


def shorten_cells(rows: Sequence[Sequence[str]], shares: Mapping[str, int]) -> list[Sequence[str]]:
    """Return the rows of a table with their cells cut, so that each row fits one line of the terminal.

    ``shares`` maps the titles of the columns that may be cut to their relative shares of the space. No column
    becomes narrower than its title, so the rows still wrap in a very narrow terminal.
    """
    titles, widths = rows[0], _safe_widths(rows)
    for _ in range(sum(widths) + _GAP * (len(widths) - 1) - shutil.get_terminal_size().columns):
        if cuttable := [at for at, title in enumerate(titles) if title in shares and widths[at] > len(title)]:
            widths[max(cuttable, key=lambda at: widths[at] / shares[titles[at]])] -= 1
    cells = [[escape_unprintable(cell) for cell in row] for row in rows]
    columns = [_cut(column, width) for column, width in zip(zip(*cells, strict=True), widths, strict=True)]
    return list(zip(*columns, strict=True))


def _safe_widths(rows: Sequence[Sequence[str]]) -> list[int]:
    return [_safe_width([*map(escape_unprintable, column)]) for column in zip(*rows, strict=True)]


def _safe_width(column: Sequence[str]) -> int:
    """Return the width of a padded column as `fit_terminal` counts it."""
    return max(map(_count_cells, column)) + max(_count_safely(cell) - _count_cells(cell) for cell in column)


def _count_safely(text: str) -> int:
    """Return the width of ``text`` as `fit_terminal` counts it."""
    return len(text) + _count_non_ascii(text)


def _count_non_ascii(text: str) -> int:
    return len(text) - len(text.encode("ascii", "ignore"))


def _cut(column: Sequence[str], width: int) -> Sequence[str]:
    """Shorten the longest cells of a column until it fits ``width``."""
    length = width
    while _safe_width(column) > width and length >= len(_ELLIPSIS):
        column = [cell if len(cell) <= length else cell[: length - len(_ELLIPSIS)] + _ELLIPSIS for cell in column]
        length -= 1
    return column


def fit_terminal(lines: Iterable[str]) -> list[str]:
    """Wrap lines to the width of the terminal, and indent the continuation lines. Piped output is not wrapped.

    If the terminal did the wrapping, the end of a long memo could look like a row of its own, and so like a
    payment that was never made.
    """
    if not sys.stdout.isatty():
        return list(lines)
    columns = shutil.get_terminal_size().columns
    fitted: list[str] = []
    for line in lines:
        # Terminals disagree on the width of characters outside ASCII, so each counts as two.
        width = max(1, columns // 2, columns - _count_non_ascii(line))
        if len(click.unstyle(line)) <= width:
            fitted.append(line)
        else:
            # A line that continues a table cell must stay indented.
            first = _INDENT if line.startswith(" ") else ""
            fitted += textwrap.wrap(
                line.lstrip(" "), width, initial_indent=first, subsequent_indent=_INDENT, break_on_hyphens=False
            )
    return fitted
