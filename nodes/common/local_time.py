"""The times that a command shows to a person or reads from one, which are in the cluster's time zone.

A command calls `set_zone` once it knows its cluster. The machine's zone and the variable ``TZ`` play no part.
While the zone is unknown, times are shown in UTC with their offset, and a time without an offset is refused.

`resolve_time` reads every result of `format_local` and `format_with_offset` as the instant that was formatted.
"""

import re
from contextlib import suppress
from datetime import MAXYEAR, MINYEAR, UTC, date, datetime, time, tzinfo

from nodes.common.errors import CommandError

_UNIT_SECONDS = {"s": 1, "m": 60, "h": 3600, "d": 86400}

_zone: tzinfo | None = None


def set_zone(zone: tzinfo | None) -> None:
    """Set the cluster's time zone for this process. None means that it is unknown."""
    global _zone  # noqa: PLW0603
    _zone = zone


# -- output ---------------------------------------------------------------------


def to_local(at: datetime) -> datetime:
    """Convert an aware time to the cluster's time zone."""
    return at.astimezone(_zone or UTC)


def format_local(at: datetime, timespec: str = "seconds", zone: tzinfo | None = None) -> str:
    """Return an aware time as ``2026-04-01 17:00:00``, in ``zone`` or else in the cluster's time zone.

    The offset is appended if the text would otherwise be ambiguous or misread, as in the hour that repeats when
    the clocks go back. ``timespec`` is the precision, as in `datetime.isoformat`.
    """
    local = at.astimezone(zone) if zone else to_local(at)
    wall = local.replace(tzinfo=None)
    is_clear = _zone and all(reading.utcoffset() == local.utcoffset() for reading in _readings(wall, _zone))
    return (wall if is_clear else local).isoformat(" ", timespec)


def format_with_offset(at: datetime, timespec: str = "seconds") -> str:
    """Return an aware time as ``2026-04-01 17:00:00+02:00``, in the cluster's time zone."""
    return to_local(at).isoformat(" ", timespec)


# -- input ----------------------------------------------------------------------


def parse_time(text: str, now: datetime | None = None) -> date:
    """Parse an age (``90s``, ``5m``, ``2h``, ``1d``), or an ISO 8601 date or time. Raises ValueError.

    The result is a date, a naive time or an aware time. Pass it to `resolve_time` once the zone is known.
    """
    if match := re.fullmatch(r"(\d{1,9})([smhd])", text):
        age_s = int(match[1]) * _UNIT_SECONDS[match[2]]
        return datetime.fromtimestamp(max(0.0, (now or datetime.now(UTC)).timestamp() - age_s), UTC)
    iso = re.sub(r" (?=[+-])", "", text.strip().replace(" UTC", "Z"))  # as in statements and certificate errors
    # Python would take an offset that directly follows a date for the time of day.
    for form in (date,) if re.match(r"\d{4}-\d\d-\d\d[+-]", iso) else (date, datetime):
        with suppress(ValueError):
            if MINYEAR < (value := form.fromisoformat(iso)).year < MAXYEAR:  # leaves room for any offset
                return value
    raise ValueError(
        f"{text!r} is not a time; use an age such as 90s, 5m, 2h or 1d, a time in the cluster's time zone such as"
        " '2026-01-31 10:00', or a timestamp such as 2026-01-31T10:00:00Z"
    )


def resolve_time(value: date) -> datetime:
    """Return the instant, in UTC, that a date or a time means in the cluster's time zone.

    A date means the first instant of that day, even if the clocks skip or repeat its midnight. Raises
    `CommandError` if a time without an offset occurs twice or never, or if the zone is needed but unknown.
    """
    if isinstance(value, datetime) and value.tzinfo:
        return value.astimezone(UTC)
    wall = value if isinstance(value, datetime) else datetime.combine(value, time())
    if _zone is None:
        raise CommandError(
            f"{value} has no offset from UTC, and `time_zone` cannot be read from cluster.yaml: correct that file,"
            f" or add the offset, as in '{wall}+01:00'"
        )
    before, after = _readings(wall, _zone)
    if isinstance(value, datetime) and before.utcoffset() != after.utcoffset():
        is_repeated = before.timestamp() < after.timestamp()
        problem = "occurs twice" if is_repeated else "does not exist"
        raise CommandError(
            f"{wall} {problem} in {_zone}, because the clocks go {'back' if is_repeated else 'forward'}: add the"
            f" offset, and write '{before}' or '{after}'"
        )
    return before.astimezone(UTC)


def _readings(wall: datetime, zone: tzinfo) -> tuple[datetime, datetime]:
    """Return a naive time with the offsets before and after a change of the clocks. They usually are equal."""
    return wall.replace(tzinfo=zone, fold=0), wall.replace(tzinfo=zone, fold=1)
