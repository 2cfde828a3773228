"""Finds the header of a list, and matches each row with it."""

import re
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice

from interbank.lists.amounts import Amounts
from interbank.lists.csv_files import CsvFile
from interbank.lists.rows import (
    HEAD_ROWS_MAX,
    Area,
    Choices,
    Layout,
    ListError,
    MaskedText,
    Row,
    TypedCell,
    WrongLength,
    fold_column_name,
    too_many_rows,
)
from interbank.money import EXPONENTS
from interbank.sanitize import quote

_WORKBOOK_SIGNATURES = b"PK\x03\x04", b"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1"
_UNKNOWN_COLUMNS_MAX = 20
_ROUNDED_NUMBER = re.compile(r"[0-9]([.,][0-9]+)?[Ee]\+[0-9]+")
"""How Excel saves a number of twelve or more digits."""
_FORMULA_ERROR = re.compile(
    r"#(N/A|N/D|N/B|NV|(NAME|NOM)\?|(DIV/0|VALUE|REF|NUM|NULL|SPILL|CALC|WERT|BEZUG|ZAHL|ÜBERLAUF|VALEUR)!)"
    r"|(Err|Fehler):5[0-9]{2}"
)
"""How spreadsheets save a formula that has failed."""
_SPLIT_THOUSANDS = re.compile(r"[^\d,]*\d{1,3}(,\d{2,3})*,\d{3}(\.\d+)?( ?[A-Z]{3}| ?[^\w\s,])?(?=,|$)")
_SPLIT_DECIMALS = re.compile(r"[^\d,]*\d+,\d{1,3}(\.\d+)?( ?[A-Z]{3}| ?[^\w\s,])?(?=,|$)")
_TOTAL = re.compile(
    r"((grand |sub-?)?totals?|totaal|totale|sum|summa|somme|razem|(gesamt|zwischen|end)?summe"
    r"|(ins)?gesamt(betrag|ergebnis)?|ergebnis)([\s:(].*)?",
    re.IGNORECASE,
)
_OWNER = re.compile(r"[\w.@:-]*\w|(IBAN:? ?)?[A-Z]{2}[0-9]{2}[\w\s]+", re.IGNORECASE)
"""A user name, an account or an IBAN."""
_WORD = re.compile(r"[^\W\d]{4}")


class SplitAmount(ValueError):
    """An unquoted 12,50 in a row that lacks its last value would be read as 12, followed by the text 50."""


class Table:
    """A list whose size and header have been checked. The constructor raises `ListError`.

    The meaning of every column must be known, because any other could change what a row means. Iterating yields
    the rows below the header. Pass each to `match`, and its amount to ``amounts``.
    """

    def __init__(self, content: bytes, layout: Layout, choices: Choices) -> None:
        self._layout = layout
        self.separator, self._rows, merged = read_rows(content, layout, choices)
        """The separator is empty for a workbook."""
        self.amounts = Amounts(self.separator)
        self.warnings: list[str] = []

        head = [*islice(self._rows, HEAD_ROWS_MAX)]
        if not head:
            raise WrongLength(1, "the file is empty; fill it in, or save it again")
        header = max(head, key=lambda row: layout.count_known(row.cells))
        self.has_header = layout.needs_header or layout.count_known(header.cells) > 0
        if not self.has_header:
            header = Row(0, [*layout.required, *layout.optional])
        self.header_line, self.titles = header
        self.columns = self._name_columns(choices)
        """For each title, its name in the layout. It is empty for a blank or ignored title."""

        self._skipped = head.index(header) + 1 if self.has_header else 0
        for row in head[: self._skipped][:-1]:
            self._skip_title(row)
        if not any(islice(self, 1)):
            raise WrongLength(self.header_line, "no rows follow the header")
        if surplus := next(islice(self, layout.rows_max, None), None):
            raise too_many_rows(surplus.line, layout.rows_max)
        if merged:
            self._refuse_merged(merged)

    def __iter__(self) -> Iterator[Row]:
        return islice(self._rows, self._skipped, None)

    def _name_columns(self, choices: Choices) -> list[str]:
        known = {fold_column_name(name): name for name in (*self._layout.required, *self._layout.optional)}
        to_ignore = {*map(fold_column_name, choices.ignored)}
        columns, seen, ignored, unknown = list[str](), set[str](), list[str](), list[str]()
        for title in self.titles:
            name = fold_column_name(title)
            if title and name in to_ignore:
                ignored.append(title)
            elif title and name not in known:
                unknown.append(title)
            elif title and name in seen:
                problem = f"the column {quote(title)} is repeated: keep one, and rename or remove the other"
                raise ListError(self.header_line, problem)
            seen.add(name)
            columns.append("" if name in to_ignore else known.get(name, ""))

        for name in self._layout.required:
            if name not in columns:
                problem = f"the header must contain the column {name}: add it, or rename a column"
                raise ListError(self.header_line, problem)
        if unknown := unknown[:_UNKNOWN_COLUMNS_MAX]:
            subject = "the column" if len(unknown) == 1 else "each of the columns"
            problem = (
                f"{subject} {', '.join(map(quote, unknown))} is unknown (the known columns are"
                f" {', '.join(known.values())}): {choices.column_advice}"
            )
            raise ListError(self.header_line, problem, unknown)
        if ignored:
            self.warnings.append(f"these columns are ignored: {', '.join(map(quote, ignored))}")
        return columns

    def _refuse_merged(self, merged: Iterable[Area]) -> None:
        """Refuse merged cells that show one value for several cells of the list, or that cover a cell's value."""
        lines = [row.line for row in self._rows if row.line >= self.header_line]
        titled = [number for number, title in enumerate(self.titles, 1) if title]
        used = [number for number, name in enumerate(self.columns, 1) if name]
        for area in merged:
            covered = _first_within(lines, area.lines), _first_within(titled, area.columns)
            is_one_cell = covered == ([area.lines.start], [area.columns.start])
            if covered[0] and _first_within(used, area.columns) and not is_one_cell:
                problem = f"the cells {area} are merged: unmerge them, and check the value of each"
                raise ListError(covered[0][0], problem)

    def _skip_title(self, row: Row) -> None:
        """Accept a row above the header, unless sorting the sheet may have moved one of the list's rows there."""
        values = {name: cell for name, cell in zip(self.columns, row.cells, strict=False) if name and cell}
        required = self._layout.required
        is_complete = len(values) > 1 and values.keys() >= {*required}
        owner, amount = values.get(required[0], ""), values.get(self._layout.amount, "")
        if is_complete and _OWNER.fullmatch(owner) and not _WORD.search(amount):
            problem = f"this row is above the header in line {self.header_line}: move it below, or remove it"
            raise ListError(row.line, problem)
        self.warnings.append(f"line {row.line} is read as a title: {quote(next(filter(None, row.cells)))}")

    def match(self, row: Row) -> dict[str, str]:
        """Return a row's cells by the names in ``columns``. Raises ValueError if a cell's meaning is in doubt."""
        cells, width = row.cells, len(self.titles)
        self._refuse_total(cells)
        has_amount = bool(self._layout.amount) and self._layout.amount in self.columns
        if not has_amount and not any(cells[width:]):
            cells = [*cells, *[""] * width][:width]
        # In a longer or shorter row, an unquoted separator may have moved the amount, or the file may be cut off.
        quoting = f", and quote a value that contains {self.separator!r}" if self.separator else ""
        if len(cells) != width:
            raise ValueError(
                f"the row's {len(cells):,} values do not match the header's {width:,} columns: give one value for"
                f" each column{quoting}"
            )
        values = {}
        for number, (title, name, cell) in enumerate(zip(self.titles, self.columns, cells, strict=True), 1):
            if cell and not title:
                raise ValueError(
                    f"column {number} contains {quote(cell)}, but has no name in the header: name or remove the"
                    f" column{quoting}"
                )
            if name:
                values[name] = cell if name == self._layout.amount else _require_text(cell, title)
        if has_amount and self.separator == ",":
            self._refuse_split_amount(cells)
        return values

    def _refuse_total(self, cells: Sequence[str]) -> None:
        """Raise ValueError for a row that has nothing but a word for a sum, and numbers."""
        label = next(filter(None, cells))
        owner_index = self.columns.index(self._layout.required[0])
        if not _TOTAL.fullmatch(label) and any(cells[owner_index : owner_index + 1]):
            return
        words = [cell for cell in cells if re.match(r"[^\W\d]", cell) and cell[:4].rstrip() not in EXPONENTS]
        if all(map(_TOTAL.fullmatch, words)) and (words or re.search(r"\d", label)):
            raise ValueError(f"the row {quote(' '.join(filter(None, cells)))} looks like a total: remove it")

    def _refuse_split_amount(self, cells: Sequence[str]) -> None:
        index = self.columns.index(self._layout.amount)
        if "," in cells[index] or index + 1 == len(cells):
            return
        rest = ",".join(cells[index : index + 5])
        split = _SPLIT_THOUSANDS.match(rest)
        if not split and self.columns[index + 1] not in self._layout.references:
            split = _SPLIT_DECIMALS.match(rest)
        if split:
            raise SplitAmount(
                f"{quote(split[0])} is split at its comma: if that is one amount, quote it; otherwise write the"
                f" {self.titles[index]} with its decimals"
            )


def _first_within(numbers: list[int], span: range) -> list[int]:
    """Return the first two of the ascending numbers that lie in a span."""
    start = bisect_left(numbers, span.start)
    return [number for number in numbers[start : start + 2] if number in span]


def is_workbook(content: bytes) -> bool:
    """Return whether a file begins like a workbook. Its name is no evidence, because programs misname files."""
    return content.startswith(_WORKBOOK_SIGNATURES)


def read_rows(content: bytes, layout: Layout, choices: Choices) -> tuple[str, Iterable[Row], list[Area]]:
    """Return a file's separator, filled rows and merged cells. This and iterating the rows raise `ListError`."""
    if not is_workbook(content):
        file = CsvFile(content, layout, choices)
        return file.separator, file, []
    try:
        from interbank.lists.workbooks import read_workbook  # noqa: PLC0415 - an optional dependency
    except ImportError:
        raise ListError(1, "the file is a workbook; to read it, run: pip install python-calamine") from None
    return "", *read_workbook(content, layout.rows_max)


def _require_text(cell: str, title: str) -> str:
    """Refuse a cell that may differ from what its author typed, because rows are recognized by their texts."""
    if isinstance(cell, MaskedText):
        cell = str(cell)
    if isinstance(cell, TypedCell):
        raise ValueError(
            f"the {title} {quote(cell)} in the cell {cell.place} is {cell.kind}: format its column as text, and"
            " enter it again"
        )
    if _FORMULA_ERROR.fullmatch(cell):
        raise ValueError(f"the {title} {quote(cell)} is the error of a formula: correct it in the spreadsheet")
    if _ROUNDED_NUMBER.fullmatch(cell):
        raise ValueError(
            f"a spreadsheet has rounded the {title} to {cell}: format its column as text, and enter it again"
        )
    return cell
