"""Faults as rules: which direction each one affects."""

import pytest

from tests.support.proxy_faults import fault


@pytest.mark.parametrize(
    ("text", "direction", "is_affected"),
    [
        ("cut HDFC->gateway", "HDFC->gateway", True),
        ("cut HDFC->gateway", "gateway->HDFC", False),
        ("cut HDFC->gateway", "ICICI->gateway", False),
        ("cut *->gateway", "ICICI->gateway", True),
        ("cut *->gateway", "gateway->ICICI", False),
        ("cut gateway->*", "gateway->client", True),
        ("partition HDFC->gateway", "HDFC->gateway", True),
        ("partition HDFC->gateway", "gateway->HDFC", True),
        ("partition HDFC->gateway", "gateway->ICICI", False),
        ("partition *->gateway", "gateway->ICICI", True),
        ("delay client->gateway", "client->gateway", True),
        ("delay client->gateway", "HDFC->gateway", False),
    ],
)
def test_a_fault_affects_only_its_own_direction(text, direction, is_affected):
    assert fault(text).affects(*direction.split("->")) is is_affected
