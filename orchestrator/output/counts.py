"""Formats counts with their noun."""

from collections.abc import Sequence


def say_count(count: int, one: str, many: str = "") -> str:
    """Return ``1 payment``, ``2,000 payments``, or with ``many`` given ``3 entries``."""
    return f"{count:,} {one if count == 1 else many or one + 's'}"


def name_some(names: Sequence[str]) -> str:
    """Return ``HDFC, ICICI``, or for more than four names ``HDFC, ICICI and 38 more``."""
    return ", ".join(names) if len(names) <= 4 else f"{', '.join(names[:2])} and {len(names) - 2} more"
