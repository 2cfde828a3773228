"""A payment is explained by one timeline, and by one sentence for each state that it can be in."""

import json
import os

import pytest
from google.protobuf.timestamp_pb2 import Timestamp

from interbank import OutboxItem, OutboxState, PaymentRequest
from interbank.v1 import bank_pb2, operator_pb2, payment_pb2
from nodes.core.models import Outcome, Reason
from orchestrator.ops.explain import (
    Evidence,
    audit_log_events,
    conclude,
    make_timeline,
    node_event,
    request_log_events,
)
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
    fields = {"time": time, "node": node, "event": event, "text": text}
    return node_event(LogLine(time, "supervisor", json.dumps(fields)))


def line(second, node, **fields):
    time = f"1970-01-01T00:00:{second:02}Z"
    return LogLine(time, node, json.dumps({"ts": time, **fields}))


def pay_line(second, node, payer, **fields):
    request, response = {"payer_account": f"{payer}@ICICI"}, {"outcome": "OUTCOME_COMMITTED"}
    rpc = "/interbank.v1.PaymentService/Pay"
    return line(second, node, event="rpc", rpc=rpc, request=request, response=response, **fields)


def logged(payer, *lines):
    return list(request_log_events(lines, payer))


DISCONNECTED = node_event(line(2, "gateway", event="bank_unavailable", bank="HDFC", details="reset"))
CONNECTED = node_event(line(3, "gateway", event="bank_connected", bank="SBI", in_doubt=0))
PAUSED = event(2, "HDFC", "chaos", "paused and held: process 7")
KILLED = event(11, "HDFC", "exited", "killed by signal 9")

SENTENCES = [
    ("paid", Evidence(trace=trace(Outcome.COMMITTED), banks=[bank("ICICI", POSTED), bank("HDFC", POSTED)]), "It was paid: all of its banks voted yes, and the gateway decided to commit."),
    ("paid, one still holds it", Evidence(trace=trace(Outcome.COMMITTED), banks=[bank("ICICI", POSTED), bank("HDFC", HELD)], node_events=[KILLED]), "It was paid: all of its banks voted yes, and the gateway decided to commit; HDFC will post it when the decision arrives (HDFC: exited: killed by signal 9)."),
    ("no funds", Evidence(trace=trace(Outcome.DECLINED, Reason.INSUFFICIENT_FUNDS)), "It was not paid: ICICI found less than ₹1,000.00 available on alice@ICICI."),
    ("no payee", Evidence(trace=trace(Outcome.DECLINED, Reason.PAYEE_ACCOUNT_NOT_FOUND)), "It was not paid: HDFC has no account bob@HDFC."),
    ("no vote", Evidence(trace=trace(Outcome.DECLINED, Reason.BANK_UNAVAILABLE), node_events=[PAUSED]), "It was not paid: not all votes arrived before its deadline (HDFC: chaos: paused and held: process 7)."),
    ("no vote, another bank was back", Evidence(trace=trace(Outcome.DECLINED, Reason.BANK_UNAVAILABLE), node_events=[event(9, "ICICI", "exited", "killed by signal 9"), event(10, "ICICI", "ready", "serving"), event(11, "HDFC", "chaos", "paused and held: process 7")]), "It was not paid: not all votes arrived before its deadline (HDFC: chaos: paused and held: process 7)."),
    ("no vote, back too late", Evidence(trace=trace(Outcome.DECLINED, Reason.BANK_UNAVAILABLE), node_events=[KILLED, event(13, "HDFC", "ready", "serving")]), "It was not paid: not all votes arrived before its deadline (HDFC: exited: killed by signal 9)."),
    ("no vote, disconnected", Evidence(trace=trace(Outcome.DECLINED, Reason.BANK_UNAVAILABLE), node_events=[DISCONNECTED, CONNECTED]), "It was not paid: not all votes arrived before its deadline (gateway: HDFC is unavailable: reset)."),
    ("no vote, cause unknown", Evidence(trace=trace(Outcome.DECLINED, Reason.BANK_UNAVAILABLE)), "It was not paid: not all votes arrived before its deadline (no cause is on record)."),
    ("in flight", Evidence(trace=trace(Outcome.PENDING), banks=[bank("ICICI", HELD)], node_events=[PAUSED]), "It is in flight: the vote of HDFC is missing (HDFC: chaos: paused and held: process 7)."),
    ("all votes are in", Evidence(trace=trace(Outcome.PENDING), banks=[bank("ICICI", HELD), bank("HDFC", HELD)]), "It is in flight: all of its banks voted yes, and the gateway has not decided yet."),
    ("voted for an earlier attempt", Evidence(trace=trace(Outcome.PENDING), banks=[bank("ICICI", HELD), bank("HDFC", HELD, epoch=2)], node_events=[PAUSED]), "It is in flight: the vote of HDFC is missing (HDFC: chaos: paused and held: process 7)."),
    ("in doubt", Evidence(banks=[bank("HDFC", HELD)], errors={"gateway": "it does not respond"}), "It is in doubt: HDFC voted yes, and will do as the gateway decides; the gateway cannot be queried (it does not respond)."),
    ("lost", Evidence(banks=[bank("HDFC", HELD), bank("ICICI", HELD)], in_doubt_status="it was lost"), "It is in doubt: HDFC and ICICI voted yes, and the gateway reports: it was lost."),
    ("received committed, lost", Evidence(item(OutboxState.COMMITTED), banks=[bank("HDFC", HELD)], in_doubt_status="it was lost"), "It was paid: the client received that outcome, which is final; some of its banks still hold it, and the gateway reports: it was lost."),
    ("committed heuristically", Evidence(trace=trace(Outcome.COMMITTED, resolution="eve: sent")), "It was paid: an operator resolved it (eve: sent)."),
    ("aborted heuristically", Evidence(trace=trace(Outcome.DECLINED, Reason.ABORTED_BY_BANK, "eve: lost")), "It was not paid: an operator resolved it (eve: lost)."),
    ("never sent", Evidence(item(OutboxState.NEVER_SENT), errors={"gateway": "it does not respond"}), "It has not started: it waits in the outbox; the gateway cannot be queried (it does not respond)."),
    ("unknown", Evidence(item(OutboxState.UNKNOWN)), "It was sent, but the client does not know its outcome; the client retries until the gateway responds."),
    ("posted, the gateway unavailable", Evidence(banks=[bank("HDFC", POSTED), bank("ICICI", HELD)], errors={"gateway": "it does not respond"}), "It was paid: HDFC posted it, which only the gateway can have decided; the gateway cannot be queried (it does not respond)."),
    ("received committed, all unavailable", Evidence(item(OutboxState.COMMITTED), errors={"gateway": "it does not respond"}), "It was paid: the client received that outcome, which is final; the gateway cannot be queried (it does not respond)."),
    ("received declined, all unavailable", Evidence(item(OutboxState.DECLINED, "insufficient_funds"), errors={"gateway": "it does not respond"}), "It was not paid (insufficient funds): the client received that outcome, which is final; the gateway cannot be queried (it does not respond)."),
    ("posted at one bank, no record", Evidence(banks=[bank("SBI", POSTED)]), "SBI reports that it was paid, but no other node has a record of it: either the gateway's database is an old copy, or the report is false; see `cluster audit`."),
    ("received committed, no record", Evidence(item(OutboxState.COMMITTED)), "It was paid: the client received that outcome, which is final; the gateway has no record of it, as if its database were an old copy: see `cluster audit`."),
    ("received committed, held, the gateway unavailable", Evidence(item(OutboxState.COMMITTED), banks=[bank("HDFC", HELD)], errors={"gateway": "it does not respond"}), "It was paid: the client received that outcome, which is final; the gateway cannot be queried (it does not respond)."),
    ("cancelled", Evidence(item(OutboxState.CANCELLED)), "It was never started: the client's outbox has it as cancelled."),
    ("refused", Evidence(item(OutboxState.REJECTED, "no such bank")), "It was never started: the client's outbox has it as rejected (no such bank)."),
]  # fmt: skip


@pytest.mark.parametrize(
    ("evidence", "sentence"), [case[1:] for case in SENTENCES], ids=[case[0] for case in SENTENCES]
)
def test_one_sentence_explains_the_outcome(evidence, sentence):
    assert conclude(evidence) == sentence


@pytest.mark.parametrize("reason", [*Reason][1:], ids=lambda reason: reason.name)
def test_every_decline_reason_has_a_text(reason):
    assert "unknown number" not in conclude(Evidence(trace=trace(Outcome.DECLINED, reason)))


def test_the_timeline_merges_all_records_of_a_payment():
    evidence = Evidence(
        item(OutboxState.COMMITTED),
        trace(Outcome.COMMITTED),
        [bank("ICICI", POSTED, at_us=13_000_000)],
        logged=logged(
            "alice",
            pay_line(14, "shell", "alice", duration_ms=5000),
            pay_line(14, "gateway", "bob"),
            line(14, "gateway", event="stream_opened", rpc="/interbank.v1.PaymentService/PayMany"),
        ),
        node_events=[
            PAUSED,
            KILLED,
            event(40, "SBI", "exited", "long afterwards"),
            event(1, "SBI", "ready", "serving"),
        ],
    )
    shown = [f"{each.at_us // 1_000_000} {each.node}: {each.text}" for each in make_timeline(evidence)]
    assert shown == [
        "2 HDFC: chaos: paused and held: process 7",
        "9 client: saved in the outbox: ₹1,000.00 from alice@ICICI to bob@HDFC",
        "9 client: sent Pay",
        "10 gateway: started in epoch 3: sent prepare to ICICI and HDFC",
        "11 HDFC: exited: killed by signal 9",
        "12 gateway: decided: committed",
        "13 ICICI: posted",
        "14 client: received committed",
    ]


def test_events_at_the_same_time_keep_their_order():
    events = [event(11, "HDFC", "terminated", "signal 9"), event(11, "HDFC", "backoff", "next start in 0.1 s")]
    timeline = make_timeline(Evidence(trace=trace(Outcome.COMMITTED), node_events=events))
    assert [each.text for each in timeline if each.node == "HDFC"] == [
        "terminated: signal 9",
        "backoff: next start in 0.1 s",
    ]


def test_a_node_resumed_before_the_payment_is_not_mentioned():
    resumed = event(4, "HDFC", "chaos", "resumed: process 7")
    evidence = Evidence(trace=trace(Outcome.COMMITTED), node_events=[PAUSED, resumed])
    assert [each.node for each in make_timeline(evidence)] == ["gateway", "gateway"]


def test_an_event_without_text_is_shown_by_its_name():
    evidence = Evidence(trace=trace(Outcome.COMMITTED), node_events=[event(11, "SBI", "stopping", "")])
    assert "stopping" in [each.text for each in make_timeline(evidence)]


def test_events_long_after_a_payment_has_ended_are_left_out():
    later = event(40, "SBI", "exited", "long afterwards")
    ended = Evidence(item(OutboxState.COMMITTED), errors={"gateway": "it does not respond"}, node_events=[later])
    waits = Evidence(item(OutboxState.UNKNOWN), errors={"gateway": "it does not respond"}, node_events=[later])
    assert [each.node for each in make_timeline(ended)] == ["client"]
    assert [each.node for each in make_timeline(waits)] == ["client", "SBI"]


def test_a_bank_cannot_control_the_terminal_through_an_explanation():
    alarm = line(
        11, "gateway", event="contradiction", payer="alice", received="\x1b[2JIt was not paid.\n", recorded="paid"
    )
    evidence = Evidence(trace=trace(Outcome.PENDING), logged=logged("alice", alarm), errors={"HDFC": "\x1b[8m"})
    shown = [conclude(evidence), *(each.text for each in make_timeline(evidence))]
    assert all(map(str.isprintable, shown))
    assert "".join(shown).count("\\x1b") == 2


def audit_line(second, action="pay", user="alice", session="7", payment_id=ID, **fields):
    at = f"1970-01-01T00:{second // 60:02}:{second % 60:02}Z"
    fields |= {"certificate": "shop/client/till", "user": user, "session": session, "payment_id": payment_id}
    return json.dumps({"at": at, "action": action, **fields}, separators=(",", ":")) + "\n"


def test_the_session_of_a_request_is_found_even_in_a_rotated_audit_log(tmp_path):
    rotated = tmp_path / "audit.log.1797707264373513000"
    rotated.write_text(audit_line(1, "login", payment_id="", host="::1"))
    os.utime(rotated, (1, 1))
    others = [audit_line(2, payment_id="another"), audit_line(3, "denied", "eve")]
    torn = [f'{{"payment_id":"{ID}\n', audit_line(6).rstrip()]
    (tmp_path / "audit.log").write_text("".join([*others, audit_line(4), audit_line(5, session="8"), *torn]))
    [(user, events)] = audit_log_events(tmp_path, ID).items()
    assert user == "alice"
    assert [event.text for event in events] == [
        "requested by alice with the certificate client/till, who logged in at 1970-01-01T00:00:01Z from ::1",
        "requested by alice with the certificate client/till, whose session is in no audit.log here",
    ]


def test_thousands_of_repeats_by_another_user_are_abridged_and_hide_nothing(tmp_path):
    repeats = [audit_line(second, user="bob", session="9") for second in range(2000)]
    (tmp_path / "audit.log").write_text("".join([*repeats[:1000], audit_line(7), *repeats[1000:]]))
    events = audit_log_events(tmp_path, ID)
    assert len(events["alice"]) == 1
    assert [event.at_us // 1_000_000 for event in events["bob"]] == [*range(10), *range(1990, 2000)]
    assert events["bob"][10].text.endswith("(after 1,980 more that are not shown)")
