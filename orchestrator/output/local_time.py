"""Conversion to and from local time, which is the machine's time zone or the zone in the ``TZ`` variable.

The C library performs the conversions, but it silently falls back to UTC if it cannot read ``TZ``. `load_zone`
therefore validates the value first. If the system has no time zone database, it uses the tzdata package.
"""

import os
import re
import time
import zoneinfo
from bisect import bisect_left
from contextlib import suppress
from datetime import UTC, datetime
from difflib import get_close_matches
from functools import cache
from importlib.resources import files
from pathlib import Path

from nodes.common.errors import CommandError

_NAME = r"(?:[A-Za-z]{3,}|<[A-Za-z0-9+-]{3,}>)"
_MINUTES = r"(?::[0-5]?[0-9]){0,2}"
_OFFSET = rf"[+-]?(?:[01]?[0-9]|2[0-4]){_MINUTES}"
_RULE = rf",(?:J?[0-9]{{1,3}}|M(?:0?[1-9]|1[0-2])\.[1-5]\.[0-6])(?:/[+-]?[0-9]{{1,3}}{_MINUTES})?"
_POSIX_ZONE = re.compile(rf"{_NAME}{_OFFSET}(?:{_NAME}(?:{_OFFSET})?(?:{_RULE}{_RULE})?)?")
"""A zone given by its rules, such as ``IST-5:30`` or ``CET-1CEST,M3.5.0,M10.5.0/3``; see tzset(3)."""
_CLOCK_CHANGE_MAX_S = 25 * 3600


def load_zone() -> None:
    """Make the C library use the zone in ``TZ``. Raises `CommandError` if there is no such zone."""
    value = os.environ.get("TZ", "")
    if value and (resolved := _resolve(value)) != value:
        os.environ["TZ"] = resolved
        time.tzset()


def to_local(at: datetime) -> datetime:
    """Convert an aware time to local time. Raises `CommandError` as `load_zone` does."""
    load_zone()
    return at.astimezone()


def format_local(at: datetime) -> str:
    """Return an aware time as ``2026-04-01 17:00:00``, in local time."""
    return f"{to_local(at):%Y-%m-%d %H:%M:%S}"


def format_with_offset(at: datetime) -> str:
    """Return a local time as ``2026-04-01 17:00:00+02:00``, for comparison with times in the cluster's zone."""
    return to_local(at).isoformat(" ", "seconds")


def from_local(wall: datetime) -> datetime:
    """Return the first instant at which local clocks show the naive time ``wall``, or jump past it."""
    load_zone()
    seconds = wall.timestamp()  # of a repeated time, the first
    if datetime.fromtimestamp(seconds) != wall:
        around = range(int(seconds) - _CLOCK_CHANGE_MAX_S, int(seconds) + _CLOCK_CHANGE_MAX_S)
        seconds = around[bisect_left(around, wall, key=datetime.fromtimestamp)]
    return datetime.fromtimestamp(seconds, UTC).astimezone()


@cache
def _resolve(value: str) -> str:
    """Return a ``TZ`` with the same meaning that needs no zone database: a path, or rules."""
    name = value.removeprefix(":")
    for folder in filter(None, (os.environ.get("TZDIR"), *zoneinfo.TZPATH, f"{files('tzdata')}/zoneinfo")):
        path = Path(folder, name).absolute()  # an absolute name replaces the folder
        with suppress(OSError), path.open("rb") as file:
            if file.read(4) == b"TZif":
                return f":{path}"
    if re.fullmatch(r"(UTC|GMT)[+-]0?[1-9][0-9:]*", name, re.IGNORECASE):
        raise CommandError(
            f"TZ={value!r} is ambiguous, because in POSIX a + means west of Greenwich; write a name such as"
            " Asia/Kolkata"
        )
    if not name or _POSIX_ZONE.fullmatch(name):
        return name
    zones = sorted(zoneinfo.available_timezones())
    spellings = {spelling.lower(): zone for zone in zones for spelling in (zone, zone.rpartition("/")[2])}
    # Abbreviations are ambiguous, and those that look alike are hours apart.
    close = get_close_matches(name.lower(), spellings, n=1, cutoff=0.8)
    advice = f"did you mean {spellings[close[0]]}?" if close else "write a name such as Asia/Kolkata, or unset TZ"
    raise CommandError(f"TZ={value!r} is not a known time zone; {advice}")
