"""Callers count every payment, but measure only those that end within the measured time."""

import pytest

from interbank.v1 import payment_pb2 as pb
from orchestrator.chaos.bench import callers
from orchestrator.chaos.bench.callers import Recorder, name_outcome, write_requests


@pytest.fixture
def clock(monkeypatch):
    class Clock:
        now_s = 100.0

    monkeypatch.setattr(callers.time, "perf_counter", lambda: Clock.now_s)
    return Clock


def test_every_payment_is_counted_but_only_those_in_the_window_are_measured(clock):
    recorder = Recorder()
    recorder.record("committed", 99.0)
    clock.now_s = 101.0
    recorder.begin()
    clock.now_s = 101.25
    recorder.record("committed", 101.0, 3)
    recorder.record("failed: ABORTED", 101.0)
    clock.now_s = 102.0
    recorder.end()
    recorder.record("committed", 101.9)
    tally = recorder.tally
    assert tally.outcomes == {"committed": 5, "failed: ABORTED": 1}
    assert len(tally.latencies) == 3
    assert tally.latencies.max_ms == 250
    assert tally.timeline == {2: 3}
    assert tally.measured_s == 1.0
    assert recorder.is_over


def test_requests_follow_their_routes_with_unique_ids():
    requests = list(write_requests([("a@AA", "b@BB"), ("a@BB", "b@AA"), ("a@AA", "b@BB")], "INR"))
    assert [request.payer_account for request in requests] == ["a@AA", "a@BB", "a@AA"]
    assert len({request.payment_id for request in requests}) == 3
    assert {request.amount_minor for request in requests} == {1}


@pytest.mark.parametrize(
    ("answer", "name"),
    [
        (pb.PayResponse(outcome=pb.OUTCOME_COMMITTED), "committed"),
        (
            pb.PayResult(outcome=pb.OUTCOME_DECLINED, reason=pb.DECLINE_REASON_INSUFFICIENT_FUNDS),
            "declined: insufficient_funds",
        ),
    ],
)
def test_outcomes_have_names(answer, name):
    assert name_outcome(answer) == name
