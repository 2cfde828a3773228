"""Faults as rules: which direction each one affects, how they combine, and that each one ends."""

import pytest

from orchestrator.proxy.faults import NO_EFFECT, Effect, Fault, combine, grant
from tests.unit.orchestrator.proxy.written import fault


def ask(kind="cut", for_s=5.0, **more):
    return {"kind": kind, "source": "HDFC", "target": "gateway", "left_s": for_s, "owner": "a test", **more}


@pytest.mark.parametrize(
    ("text", "direction", "is_touched"),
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
def test_a_fault_affects_only_its_own_direction(text, direction, is_touched):
    assert fault(text).touches(*direction.split("->")) is is_touched


def test_faults_in_one_direction_are_combined():
    faults = [
        fault("delay HDFC->gateway", delay_s=0.1, jitter_s=0.05),
        fault("delay *->gateway", delay_s=0.2),
        fault("drop HDFC->gateway", loss=0.5),
        fault("drop HDFC->gateway", loss=0.5),
        fault("limit HDFC->gateway", bytes_per_s=1000.0),
        fault("limit HDFC->gateway", bytes_per_s=500.0),
    ]
    effect = combine(faults, "HDFC", "gateway")
    assert effect == Effect(delay_s=pytest.approx(0.3), jitter_s=0.05, loss=0.75, bytes_per_s=500.0)
    assert combine(faults, "gateway", "HDFC") is NO_EFFECT
    assert combine([*faults, fault("partition gateway->HDFC")], "HDFC", "gateway").is_cut


@pytest.mark.parametrize(
    ("effect", "rolls", "wait_s"),
    [
        (Effect(delay_s=0.1), [], 0.1),
        (Effect(delay_s=0.1, jitter_s=0.2), [0.5], 0.2),
        (Effect(loss=0.5), [0.9], 0.0),
        (Effect(loss=0.5), [0.1, 0.9], 0.2),
        (Effect(loss=0.5), [0.1, 0.1, 0.9], 0.6),
        (Effect(loss=1.0), [0.0] * 6, 12.6),
    ],
)
def test_each_retransmission_of_a_lost_packet_waits_longer(effect, rolls, wait_s):
    assert effect.wait_s(iter(rolls).__next__) == pytest.approx(wait_s)


def test_a_fault_is_reported_with_its_remaining_time():
    told = grant(ask("delay", delay_s=0.25, jitter_s=0.05), "f1", 100.0).write(103.0)
    assert told["left_s"] == 2.0
    assert told["text"] == "delay HDFC->gateway by 250 ms and up to 50 ms more"
    # Another process has another clock.
    assert Fault.read(told, 7.0).ends_at_s == 9.0


@pytest.mark.parametrize(
    "fields",
    [
        ask("burn"),
        ask(for_s=0),
        ask(for_s=-1),
        ask(for_s=float("nan")),
        ask(for_s=90_000),
        ask(loss=2),
        ask(delay_s=-1),
        ask(delay_s="much"),
        ask(colour="red"),
        ask(source=7),
        {"kind": "cut"},
        {},
    ],
)
def test_an_invalid_fault_is_refused(fields):
    with pytest.raises(ValueError, match=r".+"):
        grant(fields, "f1", 0.0)
