"""The gateway's command line."""

from unittest.mock import AsyncMock, Mock
from zoneinfo import ZoneInfo

import pytest

from nodes.gateway.main import Gateway, main
from nodes.gateway.options import GatewayOptions


def parse(options):
    names = "database", "ca", "certificate", "key", "log", "audit", "token-key", "transactions"
    arguments = [*(f"--{name}=file" for name in names), "--listen=localhost:1", *options.split()]
    return GatewayOptions(**main.make_context("gateway", arguments).params)


@pytest.mark.slow
@pytest.mark.parametrize("option", ["", "--require-standby"])
def test_the_database_learns_whether_it_needs_a_standby(option):
    assert parse(f"--database=postgresql://db/gateway {option}").location.require_standby == bool(option)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "hours"),
    [
        ("--close-at=17:30,9:00 --close-every=43200", [9, 12, 17.5, 24]),
        ("--close-every=month", [31 * 24, 59 * 24]),
    ],
)
def test_the_closing_times_of_both_options_are_merged_in_order(options, hours):
    schedule, at_us = parse(options).closing_schedule, 0
    for hour in hours:
        assert (at_us := schedule.next_close_us(at_us, ZoneInfo("UTC"))) == hour * 3600 * 10**6


@pytest.mark.slow
async def test_daily_limits_and_closing_times_get_the_configured_time_zone(store):
    options = Mock(time_zone=ZoneInfo("Asia/Kolkata"), payment_timeout=2)
    state = await Gateway._begin_epoch(AsyncMock(_options=options), store)
    assert state.coordinator.time_zone == options.time_zone
