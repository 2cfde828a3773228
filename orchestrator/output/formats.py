"""Formatting of counts, names and sizes."""

from collections.abc import Sequence


def pluralize(count: int, singular: str, plural: str = "") -> str:
    """Return a count with its noun, such as ``1 payment``. Pass ``plural`` for an irregular plural form."""
    return f"{count:,} {singular if count == 1 else plural or singular + 's'}"


def summarize_names(names: Sequence[str]) -> str:
    """Return ``HDFC, ICICI``, or for more than four names ``HDFC, ICICI and 38 more``."""
    return ", ".join(names) if len(names) <= 4 else f"{', '.join(names[:2])} and {len(names) - 2} more"


def format_size(size_bytes: int) -> str:
    """Return a size on disk, such as ``1.5 MiB``."""
    power = 1 + (size_bytes >= 1024**2) + (size_bytes >= 1024**3)
    return f"{size_bytes / 1024**power:,.1f} {'KMG'[power - 1]}iB"
