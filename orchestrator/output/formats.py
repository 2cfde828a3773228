"""Amounts, counts, times and durations as people read and write them."""

import re
from collections.abc import Sequence
from datetime import UTC, datetime
from functools import cache

_DURATION = re.compile(r"([0-9]{1,6}(?:\.[0-9]{1,3})?)(ms|s|m|h)")
_UNIT_SECONDS = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0}


def format_money(minor: int, currency: str) -> str:
    """Format minor units with the currency's symbol and digit grouping: ``₹1,00,000.00``, ``CHF 100,000.00``.

    The number of decimals is that of ISO 4217. The separators are always those that `parse_amount` accepts.
    """
    from babel.numbers import format_decimal

    from interbank.money import EXPONENTS, SYMBOLS

    exponent = EXPONENTS.get(currency, 0)
    whole, fraction = divmod(abs(minor), 10**exponent)
    digits = format_decimal(whole, _grouping_pattern(currency), "en")
    decimals = f".{fraction:0{exponent}}" if exponent else ""
    return f"{'-' if minor < 0 else ''}{SYMBOLS.get(currency, currency + ' ')}{digits}{decimals}"


@cache
def _grouping_pattern(currency: str) -> str:
    """Return the number pattern of the currency's country, whose code is the first two letters of its own."""
    from babel import Locale, UnknownLocaleError

    try:
        locale = Locale("en", currency[:2])
    except (UnknownLocaleError, ValueError):
        locale = Locale("en")
    return str(locale.decimal_formats[None].pattern)


def pluralize(count: int, singular: str, plural: str = "") -> str:
    """Return ``1 payment``, ``2,000 payments``, or with an irregular ``plural``, ``3 entries``."""
    return f"{count:,} {singular if count == 1 else plural or singular + 's'}"


def summarize_names(names: Sequence[str]) -> str:
    """Return ``HDFC, ICICI``, or for more than four names ``HDFC, ICICI and 38 more``."""
    return ", ".join(names) if len(names) <= 4 else f"{', '.join(names[:2])} and {len(names) - 2} more"


def format_time(seconds: float) -> str:
    """Format Unix time as RFC 3339, in UTC with milliseconds."""
    return datetime.fromtimestamp(seconds, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def parse_duration(text: object) -> float:
    """Return the seconds in ``500ms``, ``30s``, ``5m`` or ``1h``. Raises ValueError for anything else."""
    match = _DURATION.fullmatch(text) if isinstance(text, str) else None
    if match is None:
        raise ValueError(f"{text!r} is not a duration; write 500ms, 30s, 5m or 1h")
    return float(match[1]) * _UNIT_SECONDS[match[2]]
