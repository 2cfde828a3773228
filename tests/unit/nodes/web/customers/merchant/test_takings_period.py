"""The period of the Takings screen follows the cluster's clocks."""

from zoneinfo import ZoneInfo

import pytest

from nodes.web.customers.merchant.takings import _parse_period


@pytest.mark.parametrize(
    ("start", "end", "hours"),
    [
        ("2026-06-06T18:00", "2026-06-07T02:00", 8),
        ("2026-03-28T18:00", "2026-03-29T02:00", 8),  # The clocks jump from 02:00 to 03:00.
        ("2026-03-29T00:00", "2026-03-30T00:00", 23),
        ("2026-10-24T18:00", "2026-10-25T02:00", 8),  # The hour from 02:00 occurs twice.
        ("2026-10-25T02:00", "2026-10-25T03:00", 2),
        ("2026-10-25T00:00", "2026-10-26T00:00", 25),
    ],
)
def test_a_period_lasts_as_long_as_the_local_clocks_take(start, end, hours):
    period = _parse_period(start, end, ZoneInfo("Europe/Berlin"))
    assert period.end_time.seconds - period.start_time.seconds == hours * 3600
