"""Durations as they are written in cluster.yaml and in the options of the commands and the nodes."""

import re

_DURATION = re.compile(r"([0-9]+(?:\.[0-9]+)?)(ms|s|m|h)")
_UNIT_SECONDS = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0}
_TOO_LONG_S = 1_000_000 * 3600
"""A much longer duration would overflow a timeout or a date."""


def parse_duration(text: object) -> float:
    """Convert a duration such as ``500ms``, ``30s``, ``5m`` or ``1h`` to seconds. Raises ValueError if invalid."""
    match = _DURATION.fullmatch(text) if isinstance(text, str) else None
    if match is None:
        raise ValueError(f"{text!r} is not a duration; write 500ms, 30s, 5m or 1h")
    duration_s = float(match[1]) * _UNIT_SECONDS[match[2]]
    if duration_s >= _TOO_LONG_S:
        raise ValueError(f"{text!r} is too long for a duration")
    return duration_s
