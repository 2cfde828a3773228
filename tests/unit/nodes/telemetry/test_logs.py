"""The log: one line for each event whatever its text contains, nothing sensitive, and of bounded size."""

import json
from io import BytesIO

import pytest
from structlog.contextvars import bound_contextvars

from interbank.v1 import bank_pb2, payment_pb2
from nodes.telemetry.logs import count_items, describe, event_log, open_event_log


def test_an_event_is_one_line_of_json_whatever_its_text_contains(tmp_path):
    log = open_event_log(tmp_path / "x.log", "HDFC")
    log.info("request", memo='a\nb"c\x1b[31m\u2028', payment_id="p")
    [line] = (tmp_path / "x.log").read_bytes().splitlines()
    assert json.loads(line)["memo"] == 'a\nb"c\x1b[31m\u2028'
    assert b"\x1b" not in line
    assert json.loads(line)["ts"].endswith("Z")


def test_sensitive_fields_are_masked_and_lists_are_counted():
    response = payment_pb2.LoginResponse(user="alice", token="a-secret-token")
    assert describe(response) == {"user": "alice", "token": "***"}
    inquiry = bank_pb2.TransactResponse(in_doubt=[bank_pb2.TransactionKey()] * 3, acked_number=2)
    assert describe(inquiry) == {"acked_number": 2, "in_doubt": 3}
    assert count_items(inquiry) == {"in_doubt": 3}


def test_a_message_of_columns_is_counted_in_rows():
    decisions = bank_pb2.Decisions(payment_ids=[b"x"] * 3, payers=["alice"] * 3)
    batch = bank_pb2.TransactRequest(prepares=bank_pb2.Prepares(), decisions=decisions, epoch=2)
    assert count_items(batch) == {"decisions": 3}


def test_sensitive_fields_of_nested_messages_are_masked():
    response = payment_pb2.GetPaymentResponse(payment=payment_pb2.Payment(memo="private", amount_minor=5))
    assert describe(response) == {"payment": {"memo": "***", "amount_minor": 5}}


def test_payment_ids_are_shown_as_uuids_and_enums_by_name():
    payment_id = bytes(range(16))
    assert describe(bank_pb2.GetTransactionsRequest(payment_id=payment_id)) == {
        "payment_id": "00010203-0405-0607-0809-0a0b0c0d0e0f"
    }
    known = bank_pb2.BankTransaction(state=bank_pb2.TRANSACTION_STATE_PREPARED)
    assert describe(known) == {"state": "TRANSACTION_STATE_PREPARED"}


def test_large_fields_cannot_fill_the_log():
    shown = describe(payment_pb2.GetBalanceRequest(user="x" * 5_000_000))
    assert len(shown["user"]) < 300
    shown = describe(bank_pb2.GetTransactionsRequest(payment_id=b"x" * 5_000_000))
    assert len(shown["payment_id"]) < 300


def test_characters_that_control_a_terminal_are_escaped(tmp_path):
    log = open_event_log(tmp_path / "x.log", "HDFC")
    shown = "\x9b31m", "\u202etxt.exe", "\udc80 is no Unicode"
    for text in shown:
        log.info("request", memo=text)
    written = (tmp_path / "x.log").read_bytes()
    assert written.isascii()
    assert [json.loads(line)["memo"] for line in written.splitlines()] == list(shown)


def test_a_line_has_the_fields_of_its_log_and_of_its_call(tmp_path):
    log = open_event_log(tmp_path / "x.log", "gateway")
    with bound_contextvars(request_id="7"):
        log.bind(bank="HDFC").warning("bank_unavailable", details="closed")
    line = json.loads((tmp_path / "x.log").read_bytes())
    assert line.pop("ts")
    known = {"node": "gateway", "bank": "HDFC", "request_id": "7"}
    assert line == {"event": "bank_unavailable", "level": "warning", "details": "closed", **known}


@pytest.mark.slow
def test_a_line_for_the_journal_begins_with_its_syslog_priority():
    log = event_log(file := BytesIO(), for_journal=True)
    for write in log.critical, log.error, log.warning, log.info:
        write("event")
    assert [line[:4] for line in file.getvalue().splitlines()] == [b"<2>{", b"<3>{", b"<4>{", b"<6>{"]
