"""Functions that parse and format amounts of money.

An amount is an integer in the minor unit of its currency, such as paise or cents, together with an ISO 4217
currency code. Amounts are never floats.

The number of decimal places of each currency comes from ISO 4217. For example, INR has 2, JPY has 0 and BHD has 3.
For some currencies, this differs from the number that locale data specifies.
"""

import re
from collections.abc import Mapping
from decimal import Decimal

from iso4217 import Currency

from interbank.sanitize import describe_character, quote

AMOUNT_MAX = 10**15
"""The largest amount that `parse_amount` accepts, in minor units. JSON numbers are exact up to this value."""
PAYMENT_MAX = 10**14
"""The largest amount of a single payment, in minor units.

The limit is low enough that one account can receive the maximum number of in-flight payments, each of this amount,
without overflowing. This matters because the payee's bank reserves room in the account before it knows whether the
payer has the funds. If that room could run out, a payer without funds could probe the payee's balance and cause
other payments to be declined.
"""

EXPONENTS: Mapping[str, int] = frozendict(
    {currency.code: currency.exponent for currency in Currency if currency.exponent is not None}
)
"""Maps each ISO 4217 currency code to its number of decimal places.

Codes that have no minor unit, such as XAU for gold, are not included.
"""

_SYMBOLS = {"INR": "₹", "USD": "$", "EUR": "€", "GBP": "£", "JPY": "¥"}
"""Other currencies are shown with their code."""
_LOCAL_SYMBOLS = {
    **dict.fromkeys(["ARS", "AUD", "CAD", "CLP", "COP", "HKD", "MXN", "NZD", "SGD"], "$"),
    **dict.fromkeys(["INR", "LKR", "NPR", "PKR"], "Rs. Rs ₨"),
    **dict.fromkeys(["DKK", "ISK", "NOK", "SEK"], "kr. kr"),
    **{"BDT": "৳", "BRL": "R$", "CNY": "¥ ￥ 元", "CZK": "Kč", "HUF": "Ft", "IDR": "Rp", "ILS": "₪"},
    **{"JPY": "￥ 円", "KRW": "₩ 원", "MYR": "RM", "NGN": "₦", "PHP": "₱", "PLN": "zł", "RUB": "₽"},
    **{"CHF": "Fr. Fr SFr.", "EUR": "Euro", "KES": "Ksh", "PEN": "S/", "RON": "lei", "TWD": "$ NT$"},
    **{"THB": "฿", "TRY": "₺ TL", "UAH": "₴", "USD": "US$", "VND": "₫", "ZAR": "R"},
}
"""Further symbols that may be typed, separated by spaces."""
_LAKH_CURRENCIES = frozenset({"BDT", "BTN", "INR", "NPR"})
"""Their digits are grouped in lakhs and crores: 1,00,00,000."""
_LAKH_COMMAS = re.compile(r"(?<=\d)(?=(\d\d)*\d{3}$)")

_TEXT_MAX = 60
_PADDING = r"[\s\u061c\u200b\u200e\u200f\u202a-\u202d\u2066-\u2069\ufeff]*"
"""Spaces, and the invisible marks that surround a copied number. U+202E would reverse its digits."""
_UNIT = r"[^\s\d.,+\-\u061c\u200b-\u202e\u2066-\u2069\u2212\ufeff]+\.?"
_PARTS = re.compile(
    rf"{_PADDING}(?P<before>{_UNIT})?{_PADDING}(?P<number>[0-9](.*[0-9])?){_PADDING}(?P<after>{_UNIT})?{_PADDING}"
)
_WESTERN = r"[1-9][0-9]{0,2}(,[0-9]{3})+"
_INDIAN = r"[1-9][0-9]?(,[0-9]{2})+,[0-9]{3}"
_NUMBER = re.compile(rf"(?P<whole>{_WESTERN}|{_INDIAN}|[0-9]+)(\.(?P<fraction>[0-9]+))?")
_ONE_SEPARATOR = re.compile(r"([1-9][0-9]{0,2})([.,])([0-9]{3})")
_DECIMAL_COMMA = re.compile(r"([0-9]+|[1-9][0-9]{0,2}(?:[.\s][0-9]{3})+),([0-9]+)")


def fold_currency(text: str) -> str:
    """Return a currency code in upper case, without validating it. Text that is not ASCII is left unchanged."""
    return text.upper() if text.isascii() else text


def normalize_currency(text: str) -> str:
    """Validate an ISO 4217 currency code, and return it in upper case.

    Raises:
        ValueError: The code is unknown or withdrawn, or the currency has no minor unit.
    """
    code = fold_currency(text)
    if code in EXPONENTS:
        return code
    if any(code == currency.code for currency in Currency):
        raise ValueError(f"{code} has no minor unit in ISO 4217; write the code of a currency, such as INR")
    raise ValueError(
        f"{quote(text)} is not a current ISO 4217 code (unknown or withdrawn); write one such as INR or EUR"
    )


def parse_amount(amount: str | Decimal, currency: str) -> int:
    """Convert an amount in major units to an integer in minor units. The amount is never rounded.

    The decimal mark must be a point. A comma is accepted only where it can only be a separator between groups of
    digits. For example, ``2,500`` is valid in INR, but is rejected as ambiguous in TND, which has three decimal
    places. The currency's symbol or code may come before or after the number.

    Args:
        amount: A ``Decimal``, or a string such as ``"1000"``, ``"1,000.50"`` or ``"₹ 12,00,000"``.
        currency: The currency, as an ISO 4217 code.

    Raises:
        ValueError: The currency is unknown, or the amount is malformed, has too many decimal places, is negative
            or exceeds `AMOUNT_MAX`.
        TypeError: ``amount`` is neither a string nor a ``Decimal``. Floats and integers are not accepted.
    """
    currency = normalize_currency(currency)
    if isinstance(amount, Decimal):
        text = _decimal_to_text(amount)
        whole, _, fraction = text.partition(".")
    elif isinstance(amount, str):
        text = amount
        whole, fraction = _split_number(text, currency)
    else:
        problem = "cannot hold every amount exactly" if isinstance(amount, float) else "does not state its unit"
        raise TypeError(
            f"the {type(amount).__name__} {amount!r} {problem}; pass text such as '10.50', or a Decimal"
        )
    exponent = EXPONENTS[currency]
    if len(fraction) > exponent:
        raise ValueError(f"{quote(text)} has more than the {exponent} decimals of {currency}; round it")
    minor = int(whole + fraction.ljust(exponent, "0"))
    if minor > AMOUNT_MAX:
        raise ValueError(f"{quote(text)} is more than the largest amount, {format_amount(AMOUNT_MAX, currency)}")
    return minor


def own_units(currency: str) -> list[str]:
    """Return the code and the symbols that may be written beside an amount in ``currency``, in lower case."""
    return f"{currency} {_SYMBOLS.get(currency, '')} {_LOCAL_SYMBOLS.get(currency, '')}".lower().split()


def _decimal_to_text(amount: Decimal) -> str:
    """Return plain digits without trailing zeros. Unlike arithmetic, this ignores the caller's precision."""
    if not amount.is_finite() or amount.is_signed() or abs(amount.adjusted()) > _TEXT_MAX:
        raise ValueError(f"{amount!r} is not an amount; it must be finite, not negative and not too large")
    text = f"{amount:f}"
    return text.rstrip("0").removesuffix(".") if "." in text else text


def _split_number(text: str, currency: str) -> tuple[str, str]:
    """Return the digits before and after the decimal point."""
    parts = _PARTS.fullmatch(text) if len(text) <= _TEXT_MAX else None
    if parts is None:
        raise _not_an_amount(text, text)
    number = parts["number"]
    for unit in filter(None, parts.group("before", "after")):
        if unit.lower() not in own_units(currency):
            raise ValueError(
                f"{quote(text)} is not an amount in {currency}: {unit!r} is not its code or symbol;"
                f" write the amount in {currency}, in digits"
            )
    # Each mark has the other's meaning in half of the world, and three digits after it fit both meanings.
    if (match := _ONE_SEPARATOR.fullmatch(number)) and (match[2] == ",") == (EXPONENTS[currency] >= 3):
        raise ValueError(
            f"{quote(text)} is an ambiguous amount: {match[2]!r} can be the decimal mark or separate thousands;"
            f" write it with no thousands separator, and at most {EXPONENTS[currency]} decimals after a point"
        )
    if match := _NUMBER.fullmatch(number):
        return match["whole"].replace(",", ""), match["fraction"] or ""
    if match := _DECIMAL_COMMA.fullmatch(number):
        whole = re.sub(r"\D", "", match[1])
        raise ValueError(
            f"{quote(text)} is not an amount: the decimal mark is the point, and commas separate thousands;"
            f" write {whole}.{match[2]} if the comma is your decimal mark"
        )
    raise _not_an_amount(text, number)


def _not_an_amount(text: str, number: str) -> ValueError:
    if re.match(r"\s*[-\u2212][0-9]", text):
        return ValueError(f"{quote(text)} is not an amount: it is negative; write a positive amount in digits")
    stray = re.search(r"(?<=[0-9])[^0-9.,]", number) or re.search(r"[^0-9.,]", number)
    problem = f": it contains {describe_character(stray[0])}" if stray else ""
    return ValueError(
        f"{quote(text)} is not an amount{problem}; write it in digits, with a point before any decimals"
    )


def format_amount(minor: int, currency: str) -> str:
    """Format an amount in minor units as a decimal number, without a currency symbol.

    The digits are grouped as is usual for the currency, regardless of the locale. For example,
    ``format_amount(-12345678, "INR")`` returns ``"-1,23,456.78"``. `parse_amount` can read the result back if it
    is not negative. An unknown currency, which a tampered database may contain, is formatted without decimal
    places.
    """
    currency = fold_currency(currency)
    exponent = EXPONENTS.get(currency, 0)
    whole, fraction = divmod(abs(minor), 10**exponent)
    digits = _LAKH_COMMAS.sub(",", str(whole)) if currency in _LAKH_CURRENCIES else f"{whole:,}"
    return ("-" if minor < 0 else "") + digits + (f".{fraction:0{exponent}}" if exponent else "")


def format_money(minor: int, currency: str) -> str:
    """Format an amount in minor units with the currency's symbol or code.

    For example, the result is ``"₹1,00,000.00"`` or ``"-CHF 100,000.00"``. The number is formatted by
    `format_amount`.
    """
    currency = fold_currency(currency)
    return (
        ("-" if minor < 0 else "") + _SYMBOLS.get(currency, f"{currency} ") + format_amount(abs(minor), currency)
    )
