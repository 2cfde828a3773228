"""Parses durations as people write them."""

import re

_DURATION = re.compile(r"([0-9]{1,6}(?:\.[0-9]{1,3})?)(ms|s|m|h)")
_SECONDS = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0}


def parse_duration(text: object) -> float:
    """Return the seconds in ``500ms``, ``30s``, ``5m`` or ``1h``; raises ValueError for anything else."""
    match = _DURATION.fullmatch(text) if isinstance(text, str) else None
    if match is None:
        raise ValueError(f"{text!r} is not a duration; write 500ms, 30s, 5m or 1h")
    return float(match[1]) * _SECONDS[match[2]]
