"""Which unsigned months need attention."""

from datetime import date, timedelta

import pytest

from nodes.core.closed_loop.signatures import Signature, find_overdue
from nodes.core.settlement import Window


def at_us(day):
    return (date.fromisoformat(f"2027-{day}") - date(1970, 1, 1)).days * 86_400_000_000


MONTHS = "02-01", "03-01", "04-01", "05-01"


@pytest.mark.parametrize(
    ("closes", "signed", "today", "overdue"),
    [
        pytest.param(MONTHS[:1], {}, "02-21", [], id="twenty days"),
        pytest.param(MONTHS[:1], {}, "02-22", [1], id="three weeks"),
        pytest.param(MONTHS[:1], {1: "02-23"}, "02-24", [], id="signed late"),
        pytest.param(MONTHS, {}, "05-02", [3], id="an upgraded cluster is asked for one month"),
        pytest.param(MONTHS, {3: "05-02"}, "05-30", [4], id="and never for the older ones"),
        pytest.param(MONTHS, {1: "02-02", 4: "05-02"}, "05-30", [], id="none before a signed one"),
        pytest.param(("01-31", "02-01", "02-02"), {}, "02-22", [2], id="of daily windows only a month's last"),
    ],
)
def test_overdue_months(closes, signed, today, overdue):
    windows = [
        (date.fromisoformat(f"2027-{day}") - timedelta(days=1), Window(number, 0, 1, {}, 0, at_us(day)))
        for number, day in enumerate(closes, 1)
    ]
    signatures = {number: Signature(number, "UNI", 0, at_us(day), "olga", b"") for number, day in signed.items()}
    assert [window.number for window in find_overdue(windows, signatures, at_us(today))] == overdue
