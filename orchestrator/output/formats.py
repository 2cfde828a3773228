"""Formatting and parsing of counts, sizes and durations."""

import re
from collections.abc import Sequence

_DURATION = re.compile(r"([0-9]{1,6}(?:\.[0-9]{1,3})?)(ms|s|m|h)")
_UNIT_SECONDS = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0}


def pluralize(count: int, singular: str, plural: str = "") -> str:
    """Return a count with its noun, such as ``1 payment``. Pass ``plural`` for an irregular plural form."""
    return f"{count:,} {singular if count == 1 else plural or singular + 's'}"


def summarize_names(names: Sequence[str]) -> str:
    """Return ``HDFC, ICICI``, or for more than four names ``HDFC, ICICI and 38 more``."""
    return ", ".join(names) if len(names) <= 4 else f"{', '.join(names[:2])} and {len(names) - 2} more"


def parse_duration(text: object) -> float:
    """Convert a duration such as ``500ms``, ``30s``, ``5m`` or ``1h`` to seconds. Raises ValueError if invalid."""
    match = _DURATION.fullmatch(text) if isinstance(text, str) else None
    if match is None:
        raise ValueError(f"{text!r} is not a duration; write 500ms, 30s, 5m or 1h")
    return float(match[1]) * _UNIT_SECONDS[match[2]]


def format_size(size_bytes: int) -> str:
    """Return a size on disk, such as ``1.5 MiB``."""
    power = 1 + (size_bytes >= 1024**2) + (size_bytes >= 1024**3)
    return f"{size_bytes / 1024**power:,.1f} {'KMG'[power - 1]}iB"
