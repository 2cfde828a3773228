"""Faults as rules: which direction each one affects, and how they combine."""

import pytest

from nodes.control.faults import HEALTHY, Impairment, combine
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


def test_faults_in_one_direction_are_combined():
    faults = [
        fault("delay HDFC->gateway", delay_s=0.1, jitter_s=0.05),
        fault("delay *->gateway", delay_s=0.2),
        fault("drop HDFC->gateway", loss=0.5),
        fault("drop HDFC->gateway", loss=0.5),
        fault("limit HDFC->gateway", bytes_per_s=1000.0),
        fault("limit HDFC->gateway", bytes_per_s=500.0),
    ]
    impairment = combine(faults, "HDFC", "gateway")
    assert impairment == Impairment(delay_s=pytest.approx(0.3), jitter_s=0.05, loss=0.75, bytes_per_s=500.0)
    assert combine(faults, "gateway", "HDFC") == HEALTHY
    assert combine([*faults, fault("partition gateway->HDFC")], "HDFC", "gateway").is_cut


@pytest.mark.parametrize(
    ("impairment", "fractions", "transit_s"),
    [
        (Impairment(delay_s=0.1), [], 0.1),
        (Impairment(delay_s=0.1, jitter_s=0.2), [0.5], 0.2),
        (Impairment(loss=0.5), [0.9], 0.0),
        (Impairment(loss=0.5), [0.1, 0.9], 0.2),
        (Impairment(loss=0.5), [0.1, 0.1, 0.9], 0.6),
        (Impairment(loss=1.0), [0.0] * 6, 12.6),
    ],
)
def test_each_retransmission_of_a_lost_packet_waits_longer(impairment, fractions, transit_s):
    assert impairment.transit_s(iter(fractions).__next__) == pytest.approx(transit_s)
