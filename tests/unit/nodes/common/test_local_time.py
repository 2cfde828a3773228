"""A time that is shown can be read back, and a time whose meaning is in doubt is refused."""

from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest

from nodes.common.errors import CommandError
from nodes.common.local_time import format_local, format_with_offset, parse_time, resolve_time, set_zone

BERLIN = ZoneInfo("Europe/Berlin")


def read(text):
    return resolve_time(parse_time(text, now=datetime(2026, 3, 1, 12, tzinfo=UTC)))


@pytest.mark.parametrize(
    ("text", "instant"),
    [
        ("90s", "2026-03-01T11:58:30Z"),
        ("5m", "2026-03-01T11:55Z"),
        ("2h", "2026-03-01T10:00Z"),
        ("1d", "2026-02-28T12:00Z"),
        ("999999999d", "1970-01-01T00:00Z"),
        ("2027-01-03 00:00:50", "2027-01-02T23:00:50Z"),
        ("2026-07-01T10:00", "2026-07-01T08:00Z"),
        ("2026-07-01", "2026-06-30T22:00Z"),
        ("2026-01-31T10:00:00Z", "2026-01-31T10:00Z"),
        ("2026-01-31T10:00:00+05:30", "2026-01-31T04:30Z"),
        ("2026-01-31 10:00 +0530", "2026-01-31T04:30Z"),
        ("2026-01-31 10:00 UTC", "2026-01-31T10:00Z"),
    ],
)
def test_a_time_is_an_age_or_has_an_offset_or_is_in_the_clusters_zone(text, instant):
    set_zone(BERLIN)
    assert read(text) == datetime.fromisoformat(instant)


@pytest.mark.parametrize(
    "text",
    [
        *("", "5", "m", "-5m", "5 minutes", "yesterday", "1.5h", "10:00"),
        *("0001-01-01T00:00:00+05:00", "9999-12-31 23:00", "2026-01-31+01:00", "2026-01-31 -05:00"),
    ],
)
def test_an_invalid_time_is_rejected(text):
    with pytest.raises(ValueError, match="is not a time"):
        parse_time(text)


@pytest.mark.parametrize(
    ("text", "problem"), [("2026-10-25 02:30:00", "twice"), ("2026-03-29 02:30:00", "does not exist")]
)
def test_a_repeated_or_skipped_time_is_refused_with_both_offsets(text, problem):
    set_zone(BERLIN)
    with pytest.raises(CommandError, match=problem) as refused:
        read(text)
    assert all(f"{text}{offset}" in str(refused.value) for offset in ("+01:00", "+02:00"))


@pytest.mark.parametrize(
    ("zone", "day", "instant"),
    [
        ("America/Sao_Paulo", "2018-11-04", "2018-11-04T03:00Z"),
        ("America/Havana", "2026-11-01", "2026-11-01T04:00Z"),
    ],
)
def test_a_date_means_its_first_instant_even_if_midnight_is_skipped_or_repeated(zone, day, instant):
    set_zone(ZoneInfo(zone))
    assert read(day) == datetime.fromisoformat(instant)


@pytest.mark.parametrize("zone", [BERLIN, ZoneInfo("Europe/Dublin"), ZoneInfo("Australia/Lord_Howe"), None])
@pytest.mark.parametrize("day", ["2026-03-29", "2026-04-04", "2026-10-25"])
def test_every_time_that_is_shown_is_read_back_as_the_same_instant(zone, day):
    set_zone(zone)
    for quarter in range(96):
        at = datetime.fromisoformat(f"{day}T00:00Z") + quarter * timedelta(minutes=15)
        shown = format_local(at), format_local(at, "milliseconds"), format_local(at, zone=ZoneInfo("Asia/Tokyo"))
        assert {read(text) for text in (*shown, format_with_offset(at))} == {at}


@pytest.mark.parametrize("text", ["2026-07-01 10:00", "2026-07-01"])
def test_a_time_needs_an_offset_while_the_zone_is_unknown(text):
    set_zone(None)
    with pytest.raises(CommandError, match="offset"):
        read(text)
