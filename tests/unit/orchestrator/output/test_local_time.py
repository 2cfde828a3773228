"""Every valid ``TZ`` works and no other does."""

import time
import zoneinfo
from datetime import UTC, datetime

import pytest
import tzdata

from nodes.common.errors import CommandError
from orchestrator.admin.logs import parse_since
from orchestrator.output import local_time
from orchestrator.output.local_time import to_local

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
        to_local(JULY)


@pytest.mark.parametrize("words", ["logs", "logs --since 2026-07-01 -o json", "shell -e help", "up --foreground"])
def test_a_command_that_shows_or_reads_local_time_rejects_an_unknown_zone(run, tmp_path, monkeypatch, words):
    (tmp_path / "cluster.yaml").write_text("banks: {HDFC: {address: localhost:1001}}\n")
    (tmp_path / "logs").mkdir()
    (tmp_path / "logs" / "HDFC.log").write_text('{"ts": "2026-07-02T00:00:00.000000Z", "event": "ready"}\n')
    monkeypatch.setenv("TZ", "Mars/Olympus")
    result = run(*words.split())
    assert (result.code, "TZ='Mars/Olympus' is not a known time zone" in result.stderr) == (1, True)


def test_logs_since_a_day_without_a_midnight_start_with_that_day(set_zone):
    set_zone("America/Sao_Paulo")
    assert parse_since("2018-11-04") == "2018-11-04T03:00:00.000Z"


@pytest.mark.parametrize("value", ["UTC+5:30", "GMT-3", "utc+02"])
def test_an_offset_from_utc_is_refused_because_posix_inverts_its_sign(set_zone, value):
    set_zone(value)
    with pytest.raises(CommandError, match="ambiguous"):
        to_local(JULY)
