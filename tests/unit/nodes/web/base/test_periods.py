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
