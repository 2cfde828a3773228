"""Reads the amounts of one list. `interbank.typed_amounts` parses them, with what the whole file reveals."""

import re
from collections.abc import Iterator

from interbank.lists.rows import TypedCell
from interbank.money import EXPONENTS, own_units, parse_amount
from interbank.sanitize import quote
from interbank.typed_amounts import AmountError, read_amount

_TEXT_MAX = 60
_LAST_MARK = re.compile(r"(?P<before>\D*)(?P<whole>\d(?:.*\d)?)(?P<mark>[.,])(?P<digits>\d+)(?P<after>\D*)")
_OTHER_MARK = {".": ",", ",": "."}


class Amounts:
    """Reads amounts in any country's format. Call `find_ambiguous` after the last amount.

    ``separator`` is that of the CSV file, and is empty for a workbook.
    """

    def __init__(self, separator: str) -> None:
        self._separator = separator
        self._proven_marks: set[str] = set()
        self._assumed_marks: dict[str, tuple[int, str]] = {}
        """For each decimal mark, the line and the text of the first amount that is only assumed to have it."""

    def read(self, line: int, cell: str, currency: str) -> int:
        """Return the amount in a cell, in minor units. Raises ValueError."""
        if isinstance(cell, TypedCell):
            return _read_number(cell, currency)
        text, decimal_mark = cell, "."
        if len(cell) <= _TEXT_MAX and (parts := _LAST_MARK.fullmatch(cell)):
            text, decimal_mark = self._interpret(line, parts, EXPONENTS[currency])
        try:
            return read_amount(text, currency, decimal_mark)
        except AmountError as error:
            raise AmountError(error.mistake, str(error).replace(quote(text), quote(cell))) from None

    def _interpret(self, line: int, parts: re.Match[str], exponent: int) -> tuple[str, str]:
        """Return the text to parse and its decimal mark, and note what the amount says about the file."""
        before, whole, mark, digits, after = parts.groups()
        if mark in whole:
            self._proven_marks.add(_OTHER_MARK[mark])
            return parts[0], "."

        # Only a country whose decimal mark is the point has the comma as its separator.
        may_be_group = mark == "," and self._separator == ","
        if len(digits) == 3 and re.fullmatch(r"[1-9]\d{0,2}", whole):
            assumed = "." if may_be_group else mark
            if may_be_group and exponent < 3:
                self._assumed_marks.setdefault(assumed, (line, parts[0]))
                return f"{before}{whole}{digits}{after}", assumed
            if exponent >= 3:
                self._assumed_marks.setdefault(assumed, (line, parts[0]))
            return parts[0], assumed

        self._proven_marks.add(mark)
        if len(digits) < 3 or not whole.isdigit() or (mark == "." and len(digits) > 3):
            digits = digits[:exponent] + digits[exponent:].rstrip("0")  # Databases write 12.5000 for 12.50.
        return f"{before}{whole}{mark}{digits}{after}", "." if may_be_group else mark

    def find_ambiguous(self) -> Iterator[tuple[int, str]]:
        """Yield a line number and a message for each assumed decimal mark that the file leaves in doubt."""
        for mark, (line, text) in self._assumed_marks.items():
            other = _OTHER_MARK[mark]
            if other in self._proven_marks or other in self._assumed_marks:
                cause = f"other amounts have the decimal mark {other!r}"
            elif mark not in self._proven_marks and (self._separator, mark) in ((";", "."), ("", ",")):
                cause = f"{mark!r} can also separate thousands"
            else:
                continue
            advice = "write all amounts in the same format, and without a thousands separator"
            yield line, f"{quote(text)} is ambiguous, because {cause}; {advice}"


def _read_number(cell: TypedCell, currency: str) -> int:
    subject = f"{quote(cell)} in the cell {cell.place}"
    if cell.number is None:
        raise ValueError(
            f"{subject} is {cell.kind}, and not an amount: enter a number, and show all of its digits"
        )
    if cell.unit and not _is_own_unit(cell.unit.lower(), currency):
        raise ValueError(
            f"{subject} is shown with {quote(cell.unit)}, which is not the currency {currency}: enter the amount"
            f" in {currency}, and change the cell's format"
        )
    return read_amount(cell, currency) if cell.number < 0 else parse_amount(cell.number, currency)


def _is_own_unit(unit: str, currency: str) -> bool:
    own = own_units(currency)
    # A symbol can follow its country, as in CA$.
    return unit in own or (unit[-1] in own and currency.lower().startswith(unit[:-1]))
