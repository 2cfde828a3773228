"""Amounts of money: integers in minor units with an ISO 4217 currency code, never floats.

The exponents are those of ISO 4217 (INR 2, JPY 0, BHD 3). Locale data differs from them for some currencies.
"""

import re
from collections.abc import Mapping
from types import MappingProxyType

from iso4217 import Currency

AMOUNT_MAX = 10**15
"""The largest amount that can be entered, in minor units. JSON numbers are exact up to this value."""
PAYMENT_MAX = 10**14
"""The largest amount of one payment, in minor units.

The maximum number of in-flight payments, each of this amount, fits into one account. That matters because the
payee's bank reserves capacity before it knows whether the payer has the funds. If the capacity could run out, a
payer without funds could probe the payee's balance and cause other payments to be declined.
"""

EXPONENTS: Mapping[str, int] = MappingProxyType(
    {currency.code: currency.exponent for currency in Currency if currency.exponent is not None}
)
"""The number of decimals by currency code. Codes without a minor unit, such as XAU for gold, are excluded."""

SYMBOLS = MappingProxyType({"INR": "₹", "USD": "$", "EUR": "€", "GBP": "£", "JPY": "¥"})

_WESTERN = r"[0-9]{1,3}(,[0-9]{3})+"
_INDIAN = r"[0-9]{1,2}(,[0-9]{2})+,[0-9]{3}"
# The last group has three digits: "1,00" means one in half of the world and must not be read as a hundred.
_AMOUNT = re.compile(rf"(?P<whole>{_WESTERN}|{_INDIAN}|[0-9]{{1,19}})(\.(?P<fraction>[0-9]+))?")


def parse_amount(text: str, currency: str) -> int:
    """Return the minor units of an amount such as ``1000``, ``1,000.50`` or, in INR, ``₹12,00,000``.

    Raises ValueError for a sign, an exponent, too many decimals, or an amount above `AMOUNT_MAX`.
    """
    exponent = EXPONENTS[currency]
    match = _AMOUNT.fullmatch(text.strip().removeprefix(SYMBOLS.get(currency, "")))
    if match is None:
        raise ValueError(f"{text!r} is not an amount; write it like 1000 or 1,000.50")
    fraction = match["fraction"] or ""
    if len(fraction) > exponent:
        raise ValueError(f"{text!r} has more than the {exponent} decimals of {currency}")
    minor = int(match["whole"].replace(",", "") + fraction.ljust(exponent, "0"))
    if minor > AMOUNT_MAX:
        raise ValueError(f"{text!r} is more than the largest amount, {format_amount(AMOUNT_MAX, currency)}")
    return minor


def format_amount(minor: int, currency: str) -> str:
    """Format minor units independently of the locale: ``-1234567`` of INR is ``-12,345.67``.

    An unknown currency, which a tampered database may contain, gets no decimals.
    """
    exponent = EXPONENTS.get(currency, 0)
    whole, fraction = divmod(abs(minor), 10**exponent)
    text = f"{whole:,}" + (f".{fraction:0{exponent}}" if exponent else "")
    return f"-{text}" if minor < 0 else text
