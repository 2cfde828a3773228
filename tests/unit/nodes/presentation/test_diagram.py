"""A diagram shows the outages that overlap its payment, on the lifeline of their node."""

import pytest

from nodes.core.models import Outcome, Reason
from nodes.presentation.diagram import make_diagram
from nodes.presentation.explain import Evidence, Step, TimelineEvent
from tests.support.payment_traces import ABORTED, HELD, POSTED, bank, trace

CRASHED, RESTARTED, PAUSED, RESUMED = Step.CRASHED, Step.RESTARTED, Step.PAUSED, Step.RESUMED
READY = Step.READY


@pytest.mark.parametrize(
    ("state", "faults", "labels", "outages"),
    [
        (
            POSTED,
            [(1, "HDFC", CRASHED), (2, "HDFC", RESTARTED), (3, "HDFC", READY), (20, "HDFC", CRASHED)],
            [],
            [],
        ),
        (
            POSTED,
            [(1, "HDFC", CRASHED), (2, "HDFC", RESTARTED), (12, "HDFC", READY)],
            ["HDFC: crashed", "HDFC: restarted"],
            ["HDFC"],
        ),
        (POSTED, [(11, "SBI", CRASHED)], [], []),
        (POSTED, [(1, "HDFC", PAUSED), (11, "HDFC", RESUMED)], ["HDFC: paused", "HDFC: resumed"], ["HDFC"]),
        (HELD, [(20, "HDFC", CRASHED)], ["HDFC: crashed"], ["HDFC"]),
        (POSTED, [(11, "gateway-2", CRASHED)], ["gateway: gateway-2 crashed"], []),
    ],
    ids=["before and after", "still starting", "another bank", "begun earlier", "still in doubt", "a replica"],
)
def test_only_the_outages_during_a_payment_are_drawn(state, faults, labels, outages):
    """The payment lasts from second 10 to second 13."""
    events = [TimelineEvent(second * 1_000_000, node, "", step) for second, node, step in faults]
    banks = [bank("HDFC", state, at_us=13_000_000)]
    diagram = make_diagram(Evidence(trace=trace(Outcome.COMMITTED), banks=banks, node_events=events))
    assert [f"{row.node}: {row.label}" for row in diagram.rows if row.color in ("fault", "violet")] == labels
    assert [node for kind, node, *_ in diagram.bars if kind == "outage"] == outages


@pytest.mark.slow
@pytest.mark.parametrize(
    ("reason", "records", "votes", "decision"),
    [
        (Reason.NONE, [], ["vote yes", "vote yes"], "decision: commit"),
        (Reason.BANK_UNAVAILABLE, [bank("ICICI", ABORTED)], ["vote yes", "vote"], "timeout: abort"),
        (
            Reason.INSUFFICIENT_FUNDS,
            [bank("ICICI", ABORTED, Reason.INSUFFICIENT_FUNDS), bank("HDFC", ABORTED)],
            ["vote no", "vote yes"],
            "decision: abort",
        ),
    ],
)
def test_each_bank_is_drawn_with_its_own_vote_as_far_as_it_is_known(reason, records, votes, decision):
    traced = trace(outcome := Outcome.DECLINED if reason else Outcome.COMMITTED, reason)
    traced.payer_voted_at_us, traced.payee_voted_at_us = 11_100_000, 11_200_000
    rows = make_diagram(Evidence(trace=traced, banks=records)).rows
    *_, first, second, decided, answer = (row for row in rows if row.label != "prepared")
    assert ([first.node, second.node], [first.label, second.label]) == (["ICICI", "HDFC"], votes)
    assert (decided.label, answer.label) == (decision, outcome.name.lower())


def test_a_bank_that_voted_yes_on_a_declined_payment_waits_with_its_hold_until_phase_two():
    traced = trace(Outcome.DECLINED, Reason.INSUFFICIENT_FUNDS)
    traced.payer_voted_at_us, traced.payee_voted_at_us = 11_200_000, 11_100_000
    records = [bank("ICICI", ABORTED, Reason.INSUFFICIENT_FUNDS), bank("HDFC", ABORTED, at_us=13_000_000)]
    diagram = make_diagram(Evidence(trace=traced, banks=records))
    [(holder, first, last)] = [rest for kind, *rest in diagram.bars if kind == "held"]
    phase_one, phase_two = diagram.phases
    assert holder == "HDFC"
    assert phase_one < first < phase_two < last == len(diagram.rows) - 1
