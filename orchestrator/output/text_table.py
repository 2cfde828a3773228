"""Plain text columns, the same on a terminal and in a pipe."""

import re
import textwrap
from collections.abc import Sequence

_GAP = "  "
_FOLD = "    "
_NUMBER = re.compile(r"[+-]?([^\w\s]|[A-Z]{3} )?[0-9,]+(\.[0-9]+)?( [a-zA-Z]{1,2})?")
"""Also an amount, or a number with its unit."""


def format_columns(rows: Sequence[Sequence[str]]) -> list[str]:
    """Return a line for each row, with aligned columns, numbers to the right; the last may have any length."""
    columns = [_align(column) for column in zip(*rows, strict=True)]
    return [_GAP.join(row).rstrip() for row in zip(*columns, strict=True)]


def _align(column: Sequence[str]) -> list[str]:
    width = max(map(len, column))
    filled = [cell for cell in column[1:] if cell not in ("", "-")]  # below the heading
    is_number = bool(filled) and all(map(_NUMBER.fullmatch, filled))
    return [f"{cell:>{width}}" if is_number else f"{cell:<{width}}" for cell in column]


def fold(line: str, columns: int) -> list[str]:
    """Fold a long line to the width of a terminal; continuation lines are indented.

    If the terminal did it, the end of a long memo could look like a row of its own: a payment that nobody made.
    """
    # A character outside ASCII may take two columns. A line of at most half the columns always fits.
    wide = sum(not letter.isascii() for letter in line)
    width = max(1, columns // 2, columns - wide)
    return textwrap.wrap(line, width, subsequent_indent=_FOLD, break_on_hyphens=False) or [line]
