"""Formats amounts for people."""

from interbank.money import SYMBOLS, format_amount


def show_amount(minor: int, currency: str) -> str:
    """Return an amount with its currency symbol."""
    sign = "-" if minor < 0 else ""
    return f"{sign}{SYMBOLS.get(currency, currency + ' ')}{format_amount(abs(minor), currency)}"
