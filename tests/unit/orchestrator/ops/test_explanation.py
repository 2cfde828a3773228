"""A payment is explained by one timeline, and by one sentence for each state that it can be in."""

import json

import pytest
from google.protobuf.timestamp_pb2 import Timestamp

from interbank import OutboxItem, OutboxState, PaymentRequest
from interbank.v1 import bank_pb2, operator_pb2, payment_pb2
from nodes.core.models import Outcome, Reason
from orchestrator.ops.explain import Evidence, conclude, make_timeline
from orchestrator.ops.logs import LogLine

ID = "01890a5d-ac96-774b-bcce-b302099a8057"
REQUEST = PaymentRequest(ID, "alice@ICICI", "bob@HDFC", 100_000, "INR")
HELD, POSTED, ABORTED = (
    bank_pb2.TRANSACTION_STATE_PREPARED,
    bank_pb2.TRANSACTION_STATE_COMMITTED,
    bank_pb2.TRANSACTION_STATE_ABORTED,
)


def trace(outcome, reason=Reason.NONE, resolution=""):
    payment = payment_pb2.Payment(
        payment_id=ID,
        payer_account="alice@ICICI",
        payee_account="bob@HDFC",
        amount_minor=100_000,
        currency="INR",
        outcome=outcome,
        reason=reason,
        created_at=Timestamp(seconds=10),
    )
    if outcome != Outcome.PENDING:
        payment.decided_at.CopyFrom(Timestamp(seconds=12))
    return operator_pb2.PaymentTrace(payment=payment, epoch=3, resolution=resolution)


def bank(name, state, reason=Reason.NONE, at_us=11_000_000, epoch=3):
    key = bank_pb2.TransactionKey(epoch=epoch)
    known = bank_pb2.BankTransaction(key=key, state=state, reason=reason, at_us=at_us)
    return operator_pb2.BankTrace(bank=name, transactions=[known])


def item(state, reason=""):
    return OutboxItem("alice", REQUEST, state, reason, 9.0)


def event(second, node, event, text):
    time = f"1970-01-01T00:00:{second:02}Z"
    return LogLine(time, "supervisor", json.dumps({"time": time, "node": node, "event": event, "text": text}))


def line(second, node, **fields):
    time = f"1970-01-01T00:00:{second:02}Z"
    return LogLine(time, node, json.dumps({"ts": time, **fields}))


FROZEN = event(2, "HDFC", "chaos", "paused and held: process 7 frozen")
KILLED = event(11, "HDFC", "exited", "killed by signal 9")

SENTENCES = [
    ("paid", Evidence(ID, trace=trace(Outcome.COMMITTED), banks=[bank("ICICI", POSTED), bank("HDFC", POSTED)]), "It was paid: all of its banks voted yes, and the gateway decided to commit."),
    ("paid, one has not heard", Evidence(ID, trace=trace(Outcome.COMMITTED), banks=[bank("ICICI", POSTED), bank("HDFC", HELD)], events=[KILLED]), "It was paid: all of its banks voted yes, and the gateway decided to commit; HDFC will post it after hearing the decision (HDFC: exited: killed by signal 9)."),
    ("no funds", Evidence(ID, trace=trace(Outcome.DECLINED, Reason.INSUFFICIENT_FUNDS)), "It was not paid: ICICI found less than ₹1,000.00 available on alice@ICICI."),
    ("no payee", Evidence(ID, trace=trace(Outcome.DECLINED, Reason.PAYEE_ACCOUNT_NOT_FOUND)), "It was not paid: HDFC has no account bob@HDFC."),
    ("no vote", Evidence(ID, trace=trace(Outcome.DECLINED, Reason.BANK_UNAVAILABLE), events=[FROZEN]), "It was not paid: not all votes arrived before its deadline (HDFC: chaos: paused and held: process 7 frozen)."),
    ("no vote, another bank was back", Evidence(ID, trace=trace(Outcome.DECLINED, Reason.BANK_UNAVAILABLE), events=[event(9, "ICICI", "exited", "killed by signal 9"), event(10, "ICICI", "ready", "serving"), event(11, "HDFC", "chaos", "paused and held: process 7 frozen")]), "It was not paid: not all votes arrived before its deadline (HDFC: chaos: paused and held: process 7 frozen)."),
    ("no vote, back too late", Evidence(ID, trace=trace(Outcome.DECLINED, Reason.BANK_UNAVAILABLE), events=[KILLED, event(13, "HDFC", "ready", "serving")]), "It was not paid: not all votes arrived before its deadline (HDFC: exited: killed by signal 9)."),
    ("no vote, nobody knows why", Evidence(ID, trace=trace(Outcome.DECLINED, Reason.BANK_UNAVAILABLE)), "It was not paid: not all votes arrived before its deadline (no reason is on record)."),
    ("under way", Evidence(ID, trace=trace(Outcome.PENDING), banks=[bank("ICICI", HELD)], events=[FROZEN]), "It is in flight: the vote of HDFC is missing (HDFC: chaos: paused and held: process 7 frozen)."),
    ("all votes are in", Evidence(ID, trace=trace(Outcome.PENDING), banks=[bank("ICICI", HELD), bank("HDFC", HELD)]), "It is in flight: all of its banks voted yes, and the gateway has not decided yet."),
    ("voted for an earlier try", Evidence(ID, trace=trace(Outcome.PENDING), banks=[bank("ICICI", HELD), bank("HDFC", HELD, epoch=2)], events=[FROZEN]), "It is in flight: the vote of HDFC is missing (HDFC: chaos: paused and held: process 7 frozen)."),
    ("in doubt", Evidence(ID, banks=[bank("HDFC", HELD)], silent={"gateway": "it does not answer"}), "It is in doubt: HDFC voted yes, and will do as the gateway decides; the gateway cannot be asked (it does not answer)."),
    ("lost", Evidence(ID, banks=[bank("HDFC", HELD), bank("ICICI", HELD)], judged="it was lost"), "It is in doubt: HDFC and ICICI voted yes, and the gateway says: it was lost."),
    ("heard committed, lost", Evidence(ID, item(OutboxState.COMMITTED), banks=[bank("HDFC", HELD)], judged="it was lost"), "It was paid: the client was told so, which is final; not all of its banks have heard, and the gateway says: it was lost."),
    ("committed by hand", Evidence(ID, trace=trace(Outcome.COMMITTED, resolution="eve: sent")), "It was paid: an operator settled it (eve: sent)."),
    ("aborted by hand", Evidence(ID, trace=trace(Outcome.DECLINED, Reason.ABORTED_BY_BANK, "eve: lost")), "It was not paid: an operator settled it (eve: lost)."),
    ("never sent", Evidence(ID, item(OutboxState.NEVER_SENT), silent={"gateway": "it does not answer"}), "It has not begun: it waits in the outbox; the gateway cannot be asked (it does not answer)."),
    ("unknown", Evidence(ID, item(OutboxState.UNKNOWN)), "It was sent, but the client does not know its outcome; the client asks again until the gateway answers."),
    ("posted, the gateway away", Evidence(ID, banks=[bank("HDFC", POSTED), bank("ICICI", HELD)], silent={"gateway": "it does not answer"}), "It was paid: HDFC posted it, which only the gateway can have decided; the gateway cannot be asked (it does not answer)."),
    ("heard committed, all away", Evidence(ID, item(OutboxState.COMMITTED), silent={"gateway": "it does not answer"}), "It was paid: the client was told so, which is final; the gateway cannot be asked (it does not answer)."),
    ("heard declined, all away", Evidence(ID, item(OutboxState.DECLINED, "insufficient_funds"), silent={"gateway": "it does not answer"}), "It was not paid (insufficient funds): the client was told so, which is final; the gateway cannot be asked (it does not answer)."),
    ("posted at one bank, no record", Evidence(ID, banks=[bank("SBI", POSTED)]), "SBI says that it was paid, but nobody else has a record of it: either the gateway's file is an old copy, or that is untrue; see `cluster audit`."),
    ("heard committed, no record", Evidence(ID, item(OutboxState.COMMITTED)), "It was paid: the client was told so, which is final; the gateway has no record of it, as if its file were an old copy: see `cluster audit`."),
    ("heard committed, held, the gateway away", Evidence(ID, item(OutboxState.COMMITTED), banks=[bank("HDFC", HELD)], silent={"gateway": "it does not answer"}), "It was paid: the client was told so, which is final; the gateway cannot be asked (it does not answer)."),
    ("cancelled", Evidence(ID, item(OutboxState.CANCELLED)), "It was never started: the client's outbox has it as cancelled."),
    ("refused", Evidence(ID, item(OutboxState.REJECTED, "no such bank")), "It was never started: the client's outbox has it as rejected (no such bank)."),
]  # fmt: skip


@pytest.mark.parametrize(
    ("evidence", "sentence"), [case[1:] for case in SENTENCES], ids=[case[0] for case in SENTENCES]
)
def test_one_sentence_explains_the_outcome(evidence, sentence):
    assert conclude(evidence) == sentence


@pytest.mark.parametrize("reason", [*Reason][1:], ids=lambda reason: reason.name)
def test_every_decline_reason_has_a_text(reason):
    assert "has the number" not in conclude(Evidence(ID, trace=trace(Outcome.DECLINED, reason)))


def test_the_timeline_merges_all_records_of_a_payment():
    evidence = Evidence(
        ID,
        item(OutboxState.COMMITTED),
        trace(Outcome.COMMITTED),
        [bank("ICICI", POSTED, at_us=13_000_000)],
        lines=[
            line(
                14,
                "shell",
                event="rpc",
                duration_ms=5000,
                rpc="/interbank.v1.PaymentService/Pay",
                response={"outcome": "OUTCOME_COMMITTED"},
            ),
            line(14, "gateway", event="stream_opened", rpc="/interbank.v1.PaymentService/PayMany"),
        ],
        events=[
            FROZEN,
            KILLED,
            event(40, "SBI", "exited", "long afterwards"),
            event(1, "SBI", "ready", "serving"),
        ],
    )
    shown = [f"{moment.at_us // 1_000_000} {moment.who}: {moment.what}" for moment in make_timeline(evidence)]
    assert shown == [
        "2 HDFC: chaos: paused and held: process 7 frozen",
        "9 client: saved in the outbox: ₹1,000.00 from alice@ICICI to bob@HDFC",
        "9 client: sent to the gateway",
        "10 gateway: started in epoch 3: ICICI and HDFC asked to vote",
        "11 HDFC: exited: killed by signal 9",
        "12 gateway: decided: committed",
        "13 ICICI: posted",
        "14 client: heard committed",
    ]


def test_events_at_the_same_time_keep_their_order():
    events = [event(11, "HDFC", "ended", "signal 9"), event(11, "HDFC", "backoff", "next start in 0.1 s")]
    told = make_timeline(Evidence(ID, trace=trace(Outcome.COMMITTED), events=events))
    assert [moment.what for moment in told if moment.who == "HDFC"] == [
        "ended: signal 9",
        "backoff: next start in 0.1 s",
    ]


def test_a_node_resumed_before_the_payment_is_not_mentioned():
    thawed = event(4, "HDFC", "chaos", "resumed: process 7 thawed")
    evidence = Evidence(ID, trace=trace(Outcome.COMMITTED), events=[FROZEN, thawed])
    assert [moment.who for moment in make_timeline(evidence)] == ["gateway", "gateway"]


def test_an_event_without_text_is_shown_by_its_name():
    evidence = Evidence(ID, trace=trace(Outcome.COMMITTED), events=[event(11, "SBI", "stopping", "")])
    assert (11_000_000, "SBI", "stopping") in make_timeline(evidence)


def test_events_long_after_a_payment_has_ended_are_left_out():
    later = event(40, "SBI", "exited", "long afterwards")
    ended = Evidence(ID, item(OutboxState.COMMITTED), silent={"gateway": "it does not answer"}, events=[later])
    waits = Evidence(ID, item(OutboxState.UNKNOWN), silent={"gateway": "it does not answer"}, events=[later])
    assert [moment.who for moment in make_timeline(ended)] == ["client"]
    assert [moment.who for moment in make_timeline(waits)] == ["client", "SBI"]


def test_a_bank_cannot_control_the_terminal_through_an_explanation():
    alarm = line(11, "gateway", event="contradiction", received="\x1b[2JIt was not paid.\n", recorded="paid")
    evidence = Evidence(ID, trace=trace(Outcome.PENDING), lines=[alarm], silent={"HDFC": "\x1b[8m"})
    shown = [conclude(evidence), *(moment.what for moment in make_timeline(evidence))]
    assert all(map(str.isprintable, shown))
    assert "".join(shown).count("\\x1b") == 2
