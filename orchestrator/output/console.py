"""Printing of tables, progress messages and results.

On a terminal, tables and progress are drawn with the rich library, which is imported only in that case. Output to
a pipe is plain text, with one row per line. Text is never interpreted as markup or as escape sequences.
"""

import json
import re
import shutil
import sys
import tempfile
import textwrap
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice

import click

from interbank.sanitize import escape_unprintable

_GAP = 2
_INDENT = "    "
_NUMBER = re.compile(r"[+-]?([^\w\s]|[A-Z]{3} )?[0-9,]+(\.[0-9]+)?(%| [a-zA-Z]{1,2})?")
"""Also matches an amount, and a number with its unit."""
_RICH_ROWS_MAX = 500
"""rich takes about a millisecond per row, so longer tables are plain."""
_LAST_COLUMN_MIN = 16
_ELLIPSIS = "..."


def print_result(output: str, message: str, **fields: object) -> None:
    """Print the result of a command: ``message`` on stderr, or with ``-o json``, ``fields`` as JSON on stdout."""
    if output == "json":
        click.echo(json.dumps(fields, ensure_ascii=False))
    else:
        click.echo(message, err=True)


def render_table(rows: Sequence[Sequence[str]]) -> list[str]:
    """Return the lines of a table for stdout, to be printed with `click.echo`.

    A first row in capitals is the header. Columns of numbers are aligned to the right. Free text, such as a memo,
    belongs in the last column: on a terminal it wraps within that column, and nothing is ever truncated.
    """
    rows = [[escape_unprintable(cell) for cell in row] for row in rows]
    columns = list(zip(*rows, strict=True))
    widths = [max(map(len, column)) for column in columns]
    numeric = [_is_numeric(column) for column in columns]
    if sys.stdout.isatty() and 0 < len(rows) <= _RICH_ROWS_MAX:
        remaining = shutil.get_terminal_size().columns - sum(width + _GAP for width in widths[:-1]) - _GAP
        if remaining >= min(widths[-1], _LAST_COLUMN_MIN):
            return fit_terminal(_render_with_rich(rows, numeric))
    return fit_terminal(_align(row, widths, numeric) for row in rows)


def fits_terminal(rows: Sequence[Sequence[str]]) -> bool:
    """Return whether `render_table` needs only one line for each row, as it always does in a pipe."""
    needed = sum(width + _GAP for width in _safe_widths(rows))
    return not sys.stdout.isatty() or needed <= shutil.get_terminal_size().columns


def render_shortened_table(rows: Sequence[Sequence[str]], shares: Mapping[str, int]) -> list[str]:
    """Return a table whose cells are cut so that each row fits one line of the terminal.

    ``shares`` maps the titles of the columns that may be cut to their relative shares of the space. No column
    becomes narrower than its title, so the rows still wrap in a very narrow terminal.
    """
    titles, widths = rows[0], _safe_widths(rows)
    for _ in range(sum(widths) + _GAP * (len(widths) - 1) - shutil.get_terminal_size().columns):
        if cuttable := [at for at, title in enumerate(titles) if title in shares and widths[at] > len(title)]:
            widths[max(cuttable, key=lambda at: widths[at] / shares[titles[at]])] -= 1
    cells = [[escape_unprintable(cell) for cell in row] for row in rows]
    columns = [_cut(column, width) for column, width in zip(zip(*cells, strict=True), widths, strict=True)]
    widths, numeric = [max(map(len, column)) for column in columns], [*map(_is_numeric, columns)]
    return fit_terminal(_align(row, widths, numeric) for row in zip(*columns, strict=True))


def _safe_widths(rows: Sequence[Sequence[str]]) -> list[int]:
    return [_safe_width([*map(escape_unprintable, column)]) for column in zip(*rows, strict=True)]


def _safe_width(column: Sequence[str]) -> int:
    """Return the width of a padded column as `fit_terminal` counts it."""
    return max(map(len, column)) + max(map(_count_non_ascii, column))


def _count_non_ascii(text: str) -> int:
    return len(text) - len(text.encode("ascii", "ignore"))


def _cut(column: Sequence[str], width: int) -> Sequence[str]:
    """Shorten the longest cells of a column until it fits ``width``."""
    length = width
    while _safe_width(column) > width and length >= len(_ELLIPSIS):
        column = [cell if len(cell) <= length else cell[: length - len(_ELLIPSIS)] + _ELLIPSIS for cell in column]
        length -= 1
    return column


def render_long_table(rows: Iterable[Sequence[str]]) -> Iterator[str]:
    """Yield the lines of a table like `render_table`, without keeping a long table in memory.

    The rows are buffered in a temporary file until the widths of the columns are known.
    """
    remaining = iter(rows)
    first_rows = list(islice(remaining, _RICH_ROWS_MAX + 1))
    if len(first_rows) <= _RICH_ROWS_MAX:
        yield from render_table(first_rows)
        return
    widths = [0] * len(first_rows[0])
    samples = [""] * len(widths)  # For each column, its first value that is not a number, or else any number.
    with tempfile.TemporaryFile("w+", encoding="ascii") as file:
        for number, row in enumerate(chain(first_rows, remaining)):
            cells = [escape_unprintable(cell) for cell in row]
            file.write(json.dumps(cells) + "\n")
            widths = [*map(max, widths, map(len, cells))]
            for column, cell in enumerate(cells if number else ()):
                if cell not in ("", "-") and (not samples[column] or _NUMBER.fullmatch(samples[column])):
                    samples[column] = cell
        numeric = [bool(_NUMBER.fullmatch(sample)) for sample in samples]
        file.seek(0)
        for line in file:
            yield from fit_terminal([_align(json.loads(line), widths, numeric)])


def _align(row: Sequence[str], widths: Sequence[int], numeric: Sequence[bool]) -> str:
    cells = (
        cell.rjust(width) if is_numeric else cell.ljust(width)
        for cell, width, is_numeric in zip(row, widths, numeric, strict=True)
    )
    return (" " * _GAP).join(cells).rstrip()


def _is_numeric(column: Sequence[str]) -> bool:
    values = [cell for cell in column[1:] if cell not in ("", "-")]
    return bool(values) and all(map(_NUMBER.fullmatch, values))


def _render_with_rich(rows: Sequence[Sequence[str]], numeric: Sequence[bool]) -> list[str]:
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    has_header = "".join(rows[0]).isupper()
    table = Table(box=None, show_header=has_header, padding=(0, _GAP, 0, 0), pad_edge=False)
    for number, (title, is_numeric) in enumerate(zip(rows[0], numeric, strict=True), 1):
        is_last = number == len(numeric)
        table.add_column(
            Text(title), justify="right" if is_numeric else "left", no_wrap=not is_last, overflow="fold"
        )
    for row in rows[has_header:]:
        table.add_row(*map(Text, row))
    # The margin is for currency symbols, which `fit_terminal` counts twice.
    console = Console(width=shutil.get_terminal_size().columns - _GAP)
    with console.capture() as capture:
        console.print(table)
    return [line.rstrip() for line in capture.get().splitlines()]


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
