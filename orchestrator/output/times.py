"""Formats times as all of the orchestrator's records have them."""

from datetime import UTC, datetime


def format_time(seconds: float) -> str:
    """Return a time in seconds since 1970 in RFC 3339: UTC, with milliseconds."""
    return datetime.fromtimestamp(seconds, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
