"""Converts amounts and text between a shop's formats and the formats that the API uses."""

import re
from decimal import Decimal

from iso4217 import Currency

_DESCRIPTION_MAX = 140
_FORBIDDEN_IN_A_LINE = re.compile(r"[\x00-\x1f\x7f-\x9f\u202d\u202e\ud800-\udfff\ufdd0-\ufdef\ufffe\uffff]")


def to_minor(amount: Decimal, currency: str) -> str:
    """Convert a decimal amount to a string in minor units, which is how the API represents amounts.

    For example, ``to_minor(Decimal("499.00"), "INR")`` returns ``"49900"``. The amount is never rounded.

    Raises:
        ValueError: The currency is unknown, or the amount has more decimal places than ISO 4217 defines for the
            currency.
    """
    minor = amount.scaleb(_exponent_of(currency))
    if not minor.is_finite() or minor != minor.to_integral_value():
        raise ValueError(f"{amount} is not a whole number of the minor units of {currency}")
    return str(int(minor))


def from_minor(amount_minor: str, currency: str) -> Decimal:
    """Convert an amount from the API, which is a string in minor units, to a decimal amount.

    For example, ``from_minor("49900", "INR")`` returns ``Decimal("499.00")``.

    Raises:
        ValueError: The currency is unknown or has no minor unit.
    """
    return Decimal(amount_minor).scaleb(-_exponent_of(currency))


def one_line(text: object, length: int = _DESCRIPTION_MAX) -> str:
    """Convert any value to a single line of text that the API accepts as a description or a memo.

    Control characters and runs of white space are replaced with single spaces, and the result is truncated to
    ``length`` characters.
    """
    return " ".join(_FORBIDDEN_IN_A_LINE.sub(" ", str(text)).split())[:length].rstrip()


def _exponent_of(currency: str) -> int:
    if (exponent := Currency(currency.upper()).exponent) is None:
        raise ValueError(f"{currency} has no minor unit in ISO 4217")
    return int(exponent)
