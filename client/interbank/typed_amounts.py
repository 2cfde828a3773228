"""Reads an amount as a person writes it: in a form, a command, the shell or a list.

Neither a language nor a currency reveals which decimal mark is on somebody's keypad. Both the point and the comma
are therefore accepted everywhere, and a number that could mean two amounts is refused. Programs use the stricter
`interbank.money.parse_amount`.
"""

import re
from enum import Enum, auto

from interbank.money import AMOUNT_MAX, EXPONENTS, format_amount, normalize_currency, own_units
from interbank.sanitize import quote

_TEXT_MAX = 60
_INVISIBLE = re.compile(r"[\u061c\u200b\u200e\u200f\u202a-\u202d\u2060\u2066-\u2069\ufeff]")
"""The marks that surround a copied number. U+202E is not among them, because it would reverse the digits."""
_SPACE = r"[ \u00a0\u2009\u202f]"
_NUMBER = re.compile(
    rf"""
    (?P<whole>
        [0-9]*
      | [1-9][0-9]{{0,2}} (?P<group>[.,'\u2019]|{_SPACE}) (?:[0-9]{{3}}(?P=group))* [0-9]{{3}}
      | [1-9][0-9]? (?P<lakh>,) (?:[0-9]{{2}},)+ [0-9]{{3}}
    )
    (?: (?P<mark>[.,]) (?: (?P<fraction>[0-9]*) | [-\u2013\u2014]{{1,2}} ) )?  # A price tag has 5,- for 5,00.
    """,
    re.VERBOSE,
)
_THREE_DIGITS_AFTER_ONLY_MARK = re.compile(r"[1-9][0-9]*([.,])[0-9]{3}")


class Mistake(Enum):
    """Why a text is not an amount."""

    NOT_A_NUMBER = auto()
    AMBIGUOUS = auto()
    NEGATIVE = auto()
    TOO_MANY_DECIMALS = auto()
    TOO_LARGE = auto()


class AmountError(ValueError):
    """A text is not an amount. A page explains ``mistake`` in its own language."""

    def __init__(self, mistake: Mistake, message: str) -> None:
        super().__init__(message)
        self.mistake = mistake


def read_amount(text: str, currency: str, decimal_mark: str = ".") -> int:
    """Return an amount such as ``3,50``, ``.50``, ``1'200.50`` or ``1.200,50 €`` in minor units, never rounded.

    ``1,250`` and ``1.250`` are refused as ambiguous. In a currency with three decimal places, the one that has the
    ``decimal_mark`` of the writer's language is accepted.

    Raises:
        AmountError: The text is not an amount in this currency, or is negative, or exceeds `AMOUNT_MAX`.
    """
    currency = normalize_currency(currency)
    exponent = EXPONENTS[currency]
    number = _remove_unit(text, currency) if len(text) <= _TEXT_MAX else ""
    if re.match(r"[-\u2212\u2013].*[0-9]", number):
        raise AmountError(Mistake.NEGATIVE, f"{quote(text)} is negative; write the amount without a sign")
    number = number.removeprefix("+")

    if (lone := _THREE_DIGITS_AFTER_ONLY_MARK.fullmatch(number)) and (exponent < 3 or lone[1] != decimal_mark):
        raise AmountError(
            Mistake.AMBIGUOUS,
            f"{quote(text)} is an ambiguous amount: {lone[1]!r} can be the decimal mark or separate thousands;"
            f" write it without a thousands separator, in the format {_example(currency)}",
        )
    parts = _NUMBER.fullmatch(number)
    if not parts or not (parts["whole"] or parts["fraction"]) or _repeats_group_mark(parts):
        raise AmountError(
            Mistake.NOT_A_NUMBER,
            f"{quote(text)} is not an amount in {currency}; write it in digits, such as {_example(currency)}",
        )

    fraction = parts["fraction"] or ""
    if len(fraction) > exponent:
        message = f"{quote(text)} has more than the {exponent} decimals of {currency}; round it"
        raise AmountError(Mistake.TOO_MANY_DECIMALS, message)
    minor = int(re.sub(r"[^0-9]", "", parts["whole"]) + fraction.ljust(exponent, "0"))
    if minor > AMOUNT_MAX:
        message = f"{quote(text)} is more than the largest amount, {format_amount(AMOUNT_MAX, currency)}"
        raise AmountError(Mistake.TOO_LARGE, message)
    return minor


def _remove_unit(text: str, currency: str) -> str:
    """Remove the currency's code or symbol, and the padding, from both ends of a number."""
    # The longest comes first, so that the point of "Rs.50" belongs to the symbol.
    units = "|".join(map(re.escape, sorted(own_units(currency), key=len, reverse=True)))
    padding = rf"(?:\s|{_INVISIBLE.pattern})*"
    around = rf"{padding}(?:{units})?{padding}"
    found = re.fullmatch(rf"(?>{around})(.*?){around}", text, re.IGNORECASE | re.DOTALL)
    assert found is not None
    return found[1]


def _repeats_group_mark(parts: re.Match[str]) -> bool:
    return parts["mark"] is not None and parts["mark"] in (parts["group"], parts["lakh"])


def _example(currency: str) -> str:
    return format_amount(125 * 10 ** EXPONENTS[currency] // 10, currency)
