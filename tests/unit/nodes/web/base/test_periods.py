"""What the console calls a settlement window."""

from datetime import UTC, datetime

import pytest

from interbank.v1.settlement_pb2 import Window
from nodes.web.base.periods import name_window
from tests.support.console_options import console_options

MONTHS = "--bank=UNI", "--monthly-windows"


@pytest.mark.parametrize(
    ("options", "closed_on", "name"),
    [
        (MONTHS, (2, 1), "January 2027"),
        (MONTHS, (1, 20), "Window 7"),
        (("--bank=UNI",), (2, 1), "Window 7"),
        ((*MONTHS, "--bank=SBI"), (2, 1), "Window 7"),
    ],
)
def test_only_a_whole_month_of_a_single_bank_has_the_name_of_that_month(options, closed_on, name):
    times = {"opened_at": datetime(2027, 1, 1, tzinfo=UTC), "closed_at": datetime(2027, *closed_on, tzinfo=UTC)}
    assert name_window(console_options(*options), Window(number=7, closed_by="@gateway", **times)) == name


def test_a_first_month_that_closed_late_has_the_name_of_its_last_day():
    window = Window(
        number=1, closed_by="@gateway", closed_at=datetime(2027, 2, 3, tzinfo=UTC), last_date="2027-01-31"
    )
    assert name_window(console_options(*MONTHS), window) == "January 2027"
