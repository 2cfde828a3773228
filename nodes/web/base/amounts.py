"""Reads the amounts that customers type, and writes the amounts with which forms are prefilled.

The browser's language does not reveal which decimal mark is on the phone's keypad. Both the point and the comma
are therefore accepted in every language, and a number that could mean two amounts is refused.
"""

import re

from babel.numbers import get_decimal_symbol

from interbank.money import EXPONENTS, format_amount, parse_amount
from interbank.sanitize import quote
from nodes.web.base.i18n import _, current_locale
from nodes.web.base.problems import FormError

_NUMBER = re.compile(r"[0-9](?:.{0,60}[0-9])?")
_AMBIGUOUS = re.compile(r"[1-9][0-9]*([.,])[0-9]{3}")
_WITH_DECIMAL_COMMA = re.compile(r"[0-9]+,[0-9]+|[1-9][0-9]{0,2}([.\s][0-9]{3})+,[0-9]+")


def read_amount(text: str, currency: str) -> int:
    """Return a typed amount, such as ``3,50``, ``3.50`` or ``1.200,50 €``, in minor units. Raises `FormError`."""
    number = found[0] if (found := _NUMBER.search(text)) else ""
    values = {
        "text": quote(text),
        "currency": currency,
        "example": amount_field(10 ** EXPONENTS[currency], currency),
    }
    # Three digits after the only mark are decimals only if both the currency and the language say so.
    if (match := _AMBIGUOUS.fullmatch(number)) and (EXPONENTS[currency] < 3 or match[1] != _decimal_mark()):
        message = _(
            "%(text)s is an ambiguous amount. Write it without a thousands separator, in the format %(example)s."
        )
        raise FormError(message % values)
    if _WITH_DECIMAL_COMMA.fullmatch(number):
        text = text.replace(number, re.sub(r"[.\s]", "", number).replace(",", "."))
    try:
        return parse_amount(text, currency)
    except ValueError:
        message = _(
            "%(text)s is not an amount in %(currency)s. Check its digits and decimals: the format is %(example)s."
        )
        raise FormError(message % values) from None


def amount_field(minor: int, currency: str) -> str:
    """Return an amount in minor units as the value of a form's field, which `read_amount` reads back."""
    return format_amount(minor, currency).replace(",", "").replace(".", _decimal_mark())


def _decimal_mark() -> str:
    return "," if get_decimal_symbol(current_locale.get()) == "," else "."
