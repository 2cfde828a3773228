"""The audit knows the effect of every kind, and detects each broken rule that spans several records."""

from contextlib import ExitStack

import pytest
from msgspec.structs import replace

from interbank.blocking import run_without_loop
from nodes.audit.checks import audit
from nodes.core.follow_ons import capture_of, refund_of, void_of
from nodes.core.models import Kind
from nodes.core.totals import Flow
from nodes.storage import database_at
from nodes.storage.errors import TamperDetected
from tests.support.databases import alter
from tests.support.every_kind import authorization, close, new_id, order, payment, write_history
from tests.support.in_process_cluster import BANKS, InProcessCluster


@pytest.fixture(scope="module")
def history(tmp_path_factory):
    return write_history(tmp_path_factory.mktemp("history"))


def test_the_money_follows_deposits_and_withdrawals_and_is_not_changed_by_settlements(history):
    report = history.cluster.audit()
    assert (report.findings, report.money) == ([], {"INR": (5500, 5500, 0, 0, 0)})


@pytest.mark.parametrize(("missed_by", "sign"), [("HDFC", 1), ("ICICI", -1)])
@pytest.mark.parametrize(
    ("kind", "moved"),
    [(Kind.AUTHORIZATION, 0), (Kind.CAPTURE, 20), (Kind.VOID, 0), (Kind.REFUND, -5), (Kind.SETTLEMENT, -100)],
)
def test_only_a_transfer_that_a_bank_has_missed_is_in_transit(tmp_path, kind, moved, missed_by, sign):
    cluster, paid, reserved = InProcessCluster(tmp_path), payment(100), authorization(50)
    cluster.submit(paid), cluster.submit(reserved)
    requests = {
        Kind.AUTHORIZATION: authorization(9),
        Kind.CAPTURE: capture_of(reserved, new_id(), 20),
        Kind.VOID: void_of(reserved, new_id(), "bob"),
        Kind.REFUND: refund_of(paid, new_id(), 5),
        Kind.SETTLEMENT: next(close(cluster).debts()).settlement(new_id(), "eve", "RTGS"),
    }
    cluster.submit(requests[kind], missed_by=missed_by)
    cluster.submit(order(Kind.DEPOSIT, "bob", 3), missed_by="SBI")
    cluster.stop()
    report = cluster.audit()
    assert (report.findings, report.in_doubt, report.money["INR"].in_transit) == ([], 2, sign * moved)


REFUND, AUTHORIZATION, CAPTURE, VOID = (f"kind = {kind} AND outcome = 2" for kind in (2, 3, 4, 5))
ACCOUNTS = [
    (
        "ICICI",
        "UPDATE account SET reserved = 0",
        "account alice has 0.00 reserved, but according to the journal it should have 0.70",
    ),
    ("SBI", "UPDATE account SET status = 1 WHERE name = 'alice'", "account alice is not frozen"),
    ("SBI", "UPDATE account SET status = 2 WHERE name = 'bob'", "account bob is not closed"),
    ("HDFC", "UPDATE account SET status = 2 WHERE name = 'bob'", "account bob is not active"),
]
TAMPERINGS = [
    *((node, statement, "double entry", message) for node, statement, message in ACCOUNTS),
    ("gateway", "UPDATE decision SET kind = 99 WHERE sequence = 1", "chain", "records 1 to 1 were altered"),
    ("ICICI", "UPDATE account SET reserved = 0", "reservation", "alice has ₹0.00 reserved, but its open authorizations add up to ₹0.70"),
    ("gateway", f"UPDATE decision SET outcome = 3 WHERE {VOID}", "reservation", "its open authorizations add up to ₹1.20"),
    ("HDFC", f"UPDATE journal SET released_minor = 1 WHERE {CAPTURE}", "atomicity", "releasing ₹0.01, but the gateway committed it as"),
    ("HDFC", f"UPDATE journal SET expires_at_us = 9 WHERE {AUTHORIZATION}", "atomicity", "expires_at_us 9, but the gateway committed it as"),
    ("gateway", f"UPDATE decision SET amount_minor = 301 WHERE {REFUND}", "follow-up", "add up to ₹3.01, which exceeds the limit of ₹3.00"),
    ("gateway", "UPDATE decision SET outcome = 2, amount_minor = 1 WHERE kind = 2 AND outcome = 3", "follow-up", "add up to ₹1.51, which exceeds"),
    ("gateway", "UPDATE decision SET outcome = 3 WHERE sequence = 1", "follow-up", "not refundable"),
    ("gateway", f"UPDATE decision SET payee = 'eve' WHERE {REFUND}", "follow-up", "do not match the accounts of its original transaction"),
    ("gateway", f"UPDATE decision SET payee_bank = 'SBI' WHERE {CAPTURE}", "follow-up", "do not match the accounts of its original transaction"),
    ("gateway", "UPDATE decision SET outcome = 2 WHERE kind = 5", "follow-up", "already captured"),
    ("gateway", f"UPDATE decision SET released_minor = 0 WHERE {CAPTURE}", "follow-up", "do not add up to the authorized amount"),
    ("gateway", f"UPDATE decision SET reference_id = NULL, reference_payer = NULL WHERE {REFUND}", "follow-up", "it does not refer to an original transaction"),
    ("gateway", f"UPDATE decision SET kind = 7 WHERE {VOID}", "follow-up", "this kind of transaction cannot refer to another transaction"),
    ("gateway", "UPDATE decision SET reference_id = (SELECT min(reference_id) FROM decision WHERE kind = 9) WHERE kind = 9", "follow-up", "already settled"),
    ("gateway", "UPDATE decision SET amount_minor = 199 WHERE kind = 9", "window", "window 1 shows that ICICI owes HDFC ₹2.00, but ₹1.99 was settled"),
    ("gateway", "UPDATE decision SET outcome = 3 WHERE kind = 9", "window", "window 2 shows that HDFC owes ICICI ₹0.30, but ₹0.00 was settled"),
    ("gateway", "UPDATE decision SET payer_bank = 'SBI' WHERE kind = 9", "window", "this settlement does not refer to a debt from a closed window"),
    ("gateway", "UPDATE decision SET amount_minor = 21 WHERE amount_minor = 20", "window", "window 3 has totals that do not match decisions 23 to 24"),
]  # fmt: skip


@pytest.mark.parametrize(("node", "statement", "check", "message"), TAMPERINGS)
def test_every_tampering_is_detected(history, tmp_path, node, statement, check, message):
    cluster = history.cluster.copy(tmp_path)
    alter(cluster.paths[node], statement)
    found = cluster.audit().findings
    assert any(each.check == check and message in each.message for each in found), list(map(str, found))


@pytest.mark.parametrize(("bank", "statement", "message"), ACCOUNTS)
def test_a_bank_does_not_start_with_an_altered_reservation_or_status(history, tmp_path, bank, statement, message):
    path = history.cluster.copy(tmp_path).paths[bank]
    alter(path, statement)
    with pytest.raises(TamperDetected, match=message):
        run_without_loop(database_at(path).open_bank(bank))


@pytest.mark.parametrize(
    ("index", "changes", "message"),
    [
        (1, {"flows": {}}, "window 1 was changed after it had closed"),
        (1, {"closed_by": "bob"}, "window 1 was changed after it had closed"),
        (4, {"flows": {"ICICI": {"HDFC": Flow("INR", 2, 20)}}}, "window 3 has totals that do not match decisions"),
        (4, {"after": 1}, "window 3 is out of sequence: expected window 3, starting after decision"),
        (4, {"until": 99}, "window 3 is out of sequence: expected window 3, starting after decision"),
        (4, {"number": 4}, "window 4 is out of sequence: expected window 3"),
        (4, {"is_recovered": True, "settled_at_us": 1}, " ₹0.20, but ₹0.00 was settled"),
    ],
)
def test_a_false_window_is_detected_without_the_hash_chain(history, index, changes, message):
    paths, windows = history.cluster.paths, list(history.windows)
    windows[index] = replace(windows[index], **changes)
    with ExitStack() as stack:
        gateway = stack.enter_context(database_at(paths["gateway"]).read_gateway())
        banks = [stack.enter_context(database_at(paths[name]).read_bank(name)) for name in BANKS]
        found = audit(replace(gateway, windows=windows), banks).findings
    assert {each.check for each in found} == {"window"}
    assert any(message in each.message for each in found), found
