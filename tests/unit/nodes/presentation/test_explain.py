"""A payment is explained by one timeline, and by one sentence for each state that it can be in."""

import re

import pytest

from interbank import OutboxItem, OutboxState, PaymentOrder
from interbank.v1 import bank_pb2
from interbank.v1.operator_pb2 import PaymentTrace
from nodes.core.kinds import Kind
from nodes.core.models import Outcome, Reason
from nodes.presentation.explain import (
    Evidence,
    Step,
    TimelineEvent,
    conclude,
    describe_transaction,
    make_timeline,
    read_node_events,
)
from orchestrator.supervisor.events import EventRecorder
from tests.support.payment_traces import HELD, ID, POSTED, bank, trace

REQUEST = PaymentOrder(ID, "alice@ICICI", "bob@HDFC", 100_000, "INR")


def item(state, reason=""):
    return OutboxItem("alice", REQUEST, state, reason, 9.0)


def event(second, node, event, text):
    return TimelineEvent(second * 1_000_000, node, f"{event}: {text}")


PAUSED = event(2, "HDFC", "chaos", "paused and held: process 7")
KILLED = event(11, "HDFC", "backoff", "killed by signal 9")

SENTENCES = [
    ("paid", Evidence(trace=trace(Outcome.COMMITTED), banks=[bank("ICICI", POSTED), bank("HDFC", POSTED)]), "It was paid: all of its banks voted yes, and the gateway decided to commit."),
    ("paid, one still holds it", Evidence(trace=trace(Outcome.COMMITTED), banks=[bank("ICICI", POSTED), bank("HDFC", HELD)]), "It was paid: all of its banks voted yes, and the gateway decided to commit; HDFC will post it when the decision arrives."),
    ("paid, one is down", Evidence(trace=trace(Outcome.COMMITTED), errors={"HDFC": "it does not respond"}), "It was paid: all of its banks voted yes, and the gateway decided to commit. The records of HDFC could not be read."),
    ("no funds", Evidence(trace=trace(Outcome.DECLINED, Reason.INSUFFICIENT_FUNDS)), "It was not paid: alice@ICICI had too little money available."),
    ("no payee", Evidence(trace=trace(Outcome.DECLINED, Reason.PAYEE_ACCOUNT_NOT_FOUND)), "It was not paid: bob@HDFC did not exist."),
    ("no vote", Evidence(trace=trace(Outcome.DECLINED, Reason.BANK_UNAVAILABLE)), "It was not paid: the gateway did not receive every bank's vote before the deadline."),
    ("own ledger down", Evidence(trace=trace(Outcome.DECLINED, Reason.BANK_UNAVAILABLE), banks=[bank("HDFC", bank_pb2.TRANSACTION_STATE_ABORTED, Reason.BANK_UNAVAILABLE)]), "It was not paid: HDFC voted no, because its own ledger was down, too slow, or not reconciled."),
    ("in flight", Evidence(trace=trace(Outcome.PENDING), banks=[bank("ICICI", HELD)]), "It is in flight: the gateway is waiting for the vote of HDFC."),
    ("all votes are in", Evidence(trace=trace(Outcome.PENDING), banks=[bank("ICICI", HELD), bank("HDFC", HELD)]), "It is in flight: all of its banks voted yes, and the gateway has not decided yet."),
    ("voted for an earlier attempt", Evidence(trace=trace(Outcome.PENDING), banks=[bank("ICICI", HELD), bank("HDFC", HELD, epoch=2)]), "It is in flight: the gateway is waiting for the vote of HDFC."),
    ("committed heuristically", Evidence(trace=trace(Outcome.COMMITTED, resolution="eve: sent")), "It was paid: an operator resolved it (eve: sent)."),
    ("aborted heuristically", Evidence(trace=trace(Outcome.DECLINED, Reason.ABORTED_BY_BANK, "eve: lost")), "It was not paid: an operator resolved it (eve: lost)."),
    ("lost", Evidence(item(OutboxState.COMMITTED), banks=[bank("HDFC", HELD), bank("ICICI", POSTED)], in_doubt_status="it was lost"), "Its outcome is not confirmed; ICICI posted it; HDFC voted yes, but no decision has arrived yet; the client's outbox lists it as committed; the gateway reports: it was lost."),
    ("never sent", Evidence(item(OutboxState.NEVER_SENT), errors={"gateway": "it does not respond"}), "Its outcome is not confirmed; the client's outbox lists it as never sent; the gateway cannot be queried (it does not respond)."),
    ("rejected", Evidence(item(OutboxState.REJECTED, "no such bank")), "Its outcome is not confirmed; the client's outbox lists it as rejected (no such bank); the gateway reports: no record."),
]  # fmt: skip


@pytest.mark.parametrize(
    ("evidence", "sentence"), [case[1:] for case in SENTENCES], ids=[case[0] for case in SENTENCES]
)
def test_one_sentence_explains_the_outcome(evidence, sentence):
    assert conclude(evidence) == sentence


@pytest.mark.parametrize("reason", [*Reason][1:], ids=lambda reason: reason.name)
def test_every_decline_reason_has_a_text(reason):
    assert "unknown to this release" not in conclude(Evidence(trace=trace(Outcome.DECLINED, reason)))


def test_the_timeline_merges_all_records_of_a_payment():
    evidence = Evidence(
        item(OutboxState.COMMITTED),
        trace(Outcome.COMMITTED),
        [bank("ICICI", POSTED, at_us=13_000_000)],
        node_events=[
            PAUSED,
            KILLED,
            event(40, "SBI", "backoff", "long afterwards"),
            event(1, "SBI", "ready", "serving"),
        ],
    )
    shown = [f"{each.at_us // 1_000_000} {each.node}: {each.text}" for each in make_timeline(evidence)]
    assert shown == [
        "2 HDFC: chaos: paused and held: process 7",
        "9 client: saved in the outbox: ₹1,000.00 from alice@ICICI to bob@HDFC",
        "10 gateway: started in epoch 3: sent prepare to ICICI and HDFC",
        "11 HDFC: backoff: killed by signal 9",
        "12 gateway: decided: committed",
        "13 ICICI: posted",
    ]


def test_the_timeline_shows_each_hold_vote_and_posting_but_no_vote_that_did_not_arrive():
    voted, posted = trace(Outcome.COMMITTED), bank("HDFC", POSTED, at_us=13_000_000)
    voted.payee_voted_at_us, posted.transactions[0].held_at_us = 11_500_000, 11_000_000
    assert [each[:3] for each in make_timeline(Evidence(trace=voted, banks=[posted]))[1:]] == [
        (11_000_000, "HDFC", "voted yes in epoch 3: placed the hold"),
        (11_500_000, "gateway", "received the vote of HDFC"),
        (12_000_000, "gateway", "decided: committed"),
        (13_000_000, "HDFC", "posted"),
    ]


@pytest.mark.parametrize("reason", list(Reason)[1:])
def test_every_reason_has_an_explanation(reason):
    assert "unknown to this release" not in conclude(Evidence(trace=trace(Outcome.DECLINED, reason)))


def test_a_bank_cannot_control_the_terminal_through_an_explanation():
    evidence = Evidence(
        item(OutboxState.UNKNOWN),
        errors={"gateway": "\x1b[8m"},
        node_events=[event(9, "HDFC", "not-ready", "\x1b[2J\n")],
    )
    shown = [conclude(evidence), *(each.text for each in make_timeline(evidence))]
    assert all(map(str.isprintable, shown))
    assert "".join(shown).count("\\x1b") == 2


@pytest.mark.parametrize(
    ("code", "reason_code", "step"),
    [
        ("terminated", "exited", Step.STOPPED),
        ("terminated", "killed", Step.CRASHED),
        ("backoff", "exited", Step.OTHER),
        ("started", "", Step.RESTARTED),
        ("ready", "", Step.READY),
        ("paused", "", Step.PAUSED),
        ("resumed", "", Step.RESUMED),
    ],
)
def test_a_supervisors_event_is_classified_by_its_codes(tmp_path, code, reason_code, step):
    recorder = EventRecorder(tmp_path / "supervisor.log")
    recorder.write("HDFC", code, "any text", reason_code)
    recorder.close()
    assert [found.step for found in read_node_events(tmp_path)] == [step]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "fields", "facts"),
    [
        (
            Kind.PAYMENT,
            {"refunded_minor": 7, "refund_ids": ["a", "b"], "refund_transaction_ids": ["txn_a", "txn_b"]},
            "₹1,000.00 alice@ICICI bob@HDFC ₹0.07 txn_a txn_b",
        ),
        (
            Kind.CAPTURE,
            {"released_minor": 9, "original_transaction_id": "txn_a", "request_transaction_id": "txn_b"},
            "₹1,000.00 alice@ICICI bob@HDFC txn_a txn_b ₹0.09",
        ),
        (Kind.REFUND, {"original_mandate_id": "txn_a"}, "₹1,000.00 alice@ICICI bob@HDFC txn_a"),
        (Kind.SETTLEMENT, {"payer_account": "@ICICI", "payee_account": "@HDFC"}, "HDFC ICICI ₹1,000.00"),
    ],
)
def test_a_description_has_the_parties_the_amounts_and_the_related_transactions(kind, fields, facts):
    known = trace(Outcome.COMMITTED)
    known.MergeFrom(PaymentTrace(kind=kind, payment=fields))
    text = " ".join(describe_transaction(known))
    assert re.findall(r"₹\S+|txn_\w|\S*(?:HDFC|ICICI)", text) == facts.split()
