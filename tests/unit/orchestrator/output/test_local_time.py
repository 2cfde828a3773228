"""Every valid ``TZ`` works and no other does, and a day is that of the zone's calendar."""

import time
import zoneinfo
from datetime import UTC, date, datetime, timedelta
from itertools import pairwise

import pytest
import tzdata

from orchestrator.ops.logs import parse_since
from orchestrator.output import local_time
from orchestrator.output.errors import CommandError
from orchestrator.output.local_time import to_local
from orchestrator.shell.parser import ParseError, parse

JULY = datetime(2026, 7, 1, tzinfo=UTC)


@pytest.fixture(params=["system", "tzdata"])
def set_zone(request, monkeypatch, tmp_path):
    """Return a function that sets ``TZ``, on a system with a zone database and on one without."""
    if request.param == "tzdata":
        monkeypatch.setenv("TZDIR", str(tmp_path))
        monkeypatch.setattr(zoneinfo, "TZPATH", ())
    local_time._resolve.cache_clear()
    yield lambda value: (monkeypatch.setenv("TZ", value), time.tzset())
    monkeypatch.undo()
    time.tzset()


@pytest.mark.parametrize(
    ("value", "offset"),
    [
        ("Asia/Kolkata", "+0530"),
        (":Asia/Kolkata", "+0530"),
        ("Asia/Calcutta", "+0530"),
        (f"{tzdata.__path__[0]}/zoneinfo/Asia/Kolkata", "+0530"),
        ("Europe/Berlin", "+0200"),
        ("IST-5:30", "+0530"),
        ("<+0545>-5:45", "+0545"),
        ("CET-1CEST,M3.5.0,M10.5.0/3", "+0200"),
        ("<-02>2<-01>,M3.5.0/-1,M10.5.0/0", "-0100"),
        ("EST5EDT", "-0400"),
        ("UTC", "+0000"),
        ("UTC0", "+0000"),
        ("", "+0000"),
    ],
)
def test_every_form_of_tz_is_accepted(set_zone, value, offset):
    set_zone(value)
    assert f"{to_local(JULY):%z}" == offset


@pytest.mark.parametrize(
    ("value", "advice"),
    [
        ("Asia/Kolkatta", "did you mean Asia/Kolkata"),
        (":Kolkata", "did you mean Asia/Kolkata"),
        ("America/New York", "did you mean America/New_York"),
        *((value, "write a name such as") for value in ("IST", "+05:30", "zone.tab", "/no/file", "CET-1CEST,M3")),
    ],
)
def test_an_unknown_zone_is_an_error_with_advice(set_zone, value, advice):
    set_zone(value)
    with pytest.raises(CommandError, match=advice):
        parse("statement 2026-07")


@pytest.mark.parametrize("words", ["logs", "logs --since 2026-07-01 -o json", "shell -e help", "up --foreground"])
def test_a_command_that_shows_or_reads_local_time_rejects_an_unknown_zone(run, tmp_path, monkeypatch, words):
    (tmp_path / "cluster.yaml").write_text("banks: {HDFC: {address: localhost:1001}}\n")
    (tmp_path / "logs").mkdir()
    (tmp_path / "logs" / "HDFC.log").write_text('{"ts": "2026-07-02T00:00:00.000000Z", "event": "ready"}\n')
    monkeypatch.setenv("TZ", "Mars/Olympus")
    result = run(*words.split())
    assert (result.code, "TZ='Mars/Olympus' is not a known time zone" in result.stderr) == (1, True)


@pytest.mark.parametrize(
    ("zone", "text", "start", "hours"),
    [
        ("Europe/Berlin", "2026-03-29", "00:00+01:00", 23),
        ("Europe/Berlin", "2026-10-25", "00:00+02:00", 25),
        ("America/Sao_Paulo", "2018-11-03", "00:00-03:00", 24),
        ("America/Sao_Paulo", "2018-11-04", "01:00-02:00", 23),
        ("America/Sao_Paulo", "2018-02-17", "00:00-02:00", 25),
        ("America/Havana", "2025-03-09", "01:00-04:00", 23),
        ("America/Havana", "2025-11-02", "00:00-04:00", 25),
        ("Africa/Cairo", "2025-04-25", "01:00+03:00", 23),
        ("Africa/Cairo", "2025-10-30", "00:00+03:00", 25),
        ("America/Asuncion", "2023-10", "01:00-03:00", 31 * 24 - 1),
        ("Australia/Lord_Howe", "2025-10-05", "00:00+10:30", 23.5),
        ("Pacific/Apia", "2011-12-29", "00:00-10:00", 24),
        ("Pacific/Apia", "2011-12-31", "00:00+14:00", 24),
        ("Pacific/Apia", "2011-12", "00:00-10:00", 30 * 24),
        ("Asia/Kolkata", "1970-01-01", "00:00+05:30", 24),
        ("Asia/Kolkata", "9998-12-31", "00:00+05:30", 24),
    ],
)
def test_a_period_is_that_of_the_calendar_whatever_the_clocks_do(set_zone, zone, text, start, hours):
    set_zone(zone)
    period = parse(f"statement {text}").period
    assert period.start.isoformat(timespec="minutes") == f"{f'{text}-01'[:10]}T{start}"
    assert period.end - period.start == timedelta(hours=hours)


@pytest.mark.parametrize("zone", ["America/Sao_Paulo", "America/Havana", "America/St_Johns", "Africa/Cairo"])
def test_consecutive_days_neither_overlap_nor_leave_a_gap(set_zone, zone):
    set_zone(zone)
    days = [parse(f"statement {date(2010, 1, 1) + timedelta(number)}").period for number in range(365)]
    assert all(earlier.end == later.start for earlier, later in pairwise(days))


def test_a_day_that_the_zone_skipped_is_an_error(set_zone):
    set_zone("Pacific/Apia")
    with pytest.raises(ParseError, match="skipped 2011-12-30"):
        parse("statement 2011-12-30")


def test_logs_since_a_day_without_a_midnight_start_with_that_day(set_zone):
    set_zone("America/Sao_Paulo")
    assert parse_since("2018-11-04") == "2018-11-04T03:00:00.000Z"


@pytest.mark.parametrize("value", ["UTC+5:30", "GMT-3", "utc+02"])
def test_an_offset_from_utc_is_refused_because_posix_inverts_its_sign(set_zone, value):
    set_zone(value)
    with pytest.raises(CommandError, match="ambiguous"):
        to_local(JULY)
