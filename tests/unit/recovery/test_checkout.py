"""Requests and mandates are known to the audit, and outlast the loss of any database."""

import shutil
from functools import partial
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from nodes.core import mandates
from nodes.core.coordinator import IdempotencyConflict
from nodes.core.models import DecisionMessage, Kind, Prepare, Reason
from nodes.core.payment_requests import cancellation_of
from nodes.gateway.audit_log import PaymentAuditLog
from nodes.gateway.batch import close_window
from nodes.gateway.services.events import read_events
from nodes.recovery.checkout import restore_checkout
from nodes.recovery.logs import GatewayLogs
from nodes.recovery.rules import RecoveryError
from tests.support.checkout import (
    approval,
    assert_checkout_behaves_like,
    charge,
    follow_up,
    grant,
    reason_of,
    request,
    write_checkout_history,
    write_log,
)
from tests.support.databases import alter
from tests.support.every_kind import authorization
from tests.support.in_process_cluster import OPENING_MINOR, InProcessCluster, complete
from tests.support.recovery import open_store, rebuild_bank, rebuild_gateway

BANKS = "HDFC", "ICICI"


@pytest.fixture(scope="module")
def history(tmp_path_factory):
    return write_checkout_history(tmp_path_factory.mktemp("history"))


def restart(cluster):
    restarted = InProcessCluster(cluster.paths["gateway"].parent)
    restarted.now_us = cluster.now_us
    return restarted


@pytest.mark.parametrize("lost", [(), BANKS, ("gateway",), ("gateway", *BANKS, "gateway")], ids=" ".join)
def test_a_rebuilt_cluster_behaves_like_the_original_except_that_lost_links_expire(history, tmp_path, lost):
    paths = history.cluster.copy(tmp_path).paths
    for node in lost:
        paths[node].unlink()
        if node == "gateway":
            rebuild_gateway(paths, log_folders=[history.cluster.paths[node].parent])
        else:
            rebuild_bank(paths, node, dict.fromkeys(("alice", "bob"), OPENING_MINOR))
    assert_checkout_behaves_like(history, tmp_path, has_links="gateway" not in lost)


def test_a_recovery_restores_the_window_that_contains_a_charge_and_the_windows_after_it(tmp_path):
    cluster = InProcessCluster(tmp_path)
    audit_log = PaymentAuditLog(tmp_path / "audit.log", clock=lambda: cluster.now_us / 1e6)
    record = partial(audit_log.record_closing, SimpleNamespace(audit_fields={}))
    assert reason_of(cluster.submit(charge(cluster, grant(cluster), 60))) is Reason.NONE
    closed = []
    for _ in range(2):
        cluster.pay(5)
        closed.append(complete(close_window(cluster.gateway, "priya", cluster.now_us, record)))
    write_log(cluster, tmp_path), audit_log.close(), cluster.stop()
    cluster.paths["gateway"].unlink()
    assert rebuild_gateway(cluster.paths, log_folders=[tmp_path]).lost_windows == []
    cluster = restart(cluster)
    restored = cluster.gateway.windows.closed.values()
    cluster.stop()
    assert [window.flows for window in restored] == [window.flows for window in closed]
    assert cluster.audit().findings == []


def test_without_any_log_the_banks_still_know_what_was_paid_charged_and_terminated(history, tmp_path):
    cluster = history.cluster.copy(tmp_path)
    cluster.paths["gateway"].unlink()
    rebuild_gateway(cluster.paths)
    cluster = restart(cluster)
    reserving = replace(authorization(5), payment_id=history.paid.payment_id, payer="bob", payee="alice")
    assert cluster.submit(reserving) == IdempotencyConflict("kind")
    cluster.submit(replace(history.paid, expires_at_us=0))
    attempts = approval(history.paid), charge(cluster, history.terminated, 1), charge(cluster, history.active, 41)
    expected = [Reason.REQUEST_ALREADY_PAID, Reason.MANDATE_REVOKED, Reason.MANDATE_PERIOD_LIMIT_EXCEEDED]
    assert [reason_of(cluster.submit(each)) for each in attempts] == expected
    cluster.stop()
    assert cluster.audit().findings == []


def test_a_request_that_is_open_in_an_old_copy_is_not_paid_again_even_if_that_copy_cancelled_it(tmp_path):
    cluster, old = InProcessCluster(tmp_path), tmp_path / "old"
    cluster.submit(asked := request(10))
    cluster.copy_database("gateway", old)
    cluster.submit(approval(asked))
    cluster.stop()
    old.replace(cluster.paths["gateway"])
    stale = restart(cluster)
    assert reason_of(stale.submit(cancellation_of(asked, 1))) is Reason.NONE
    complete(stale.gateway.store.close())
    for bank in stale.banks.values():
        complete(bank.store.close())
    rebuild_gateway(cluster.paths)
    cluster = restart(stale)
    assert reason_of(cluster.submit(approval(asked))) is Reason.REQUEST_ALREADY_PAID
    cluster.stop()
    assert cluster.audit().findings == []


@pytest.mark.parametrize("change", [{"payee_bank": "SBI"}, {"payee": "alice"}], ids=str)
def test_a_bank_cannot_forge_the_payment_of_a_request_before_a_recovery(tmp_path, change):
    cluster = InProcessCluster(tmp_path)
    cluster.submit(asked := request(900))
    cluster.pay()
    forged = replace(
        approval(asked, "SBI", "bob" if "payee" in change else "alice"), **{"payee_bank": "SBI"} | change
    )
    cluster.send("SBI", [Prepare(forged, 1)], [])
    cluster.send("SBI", [], [DecisionMessage(*forged.key, 1, commit=True)])
    write_log(cluster, tmp_path), cluster.stop()
    cluster.paths["gateway"].unlink()
    if "payee" in change:
        with pytest.raises(RecoveryError, match="its request asks for something else"):
            rebuild_gateway(cluster.paths, log_folders=[tmp_path])
        return
    rebuild_gateway(cluster.paths, log_folders=[tmp_path])
    cluster = restart(cluster)
    assert complete(cluster.gateway.store.load_decisions([asked.key])) == {}
    events = complete(read_events("bob", "", 99, cluster.gateway)).events
    assert {each.type for each in events} == {"payment.committed"}
    cluster.stop()


def test_a_restore_repeats_later_revocations_and_cancellations_once_and_adds_no_request(tmp_path):
    (live := tmp_path / "live").mkdir()
    cluster = InProcessCluster(live)
    granted, cancelled, kept = grant(cluster), request(10), request(11)
    cluster.submit(cancelled), cluster.submit(kept), cluster.stop()
    backup = cluster.copy(tmp_path)
    cluster, later = restart(cluster), request(12)
    for each in (
        mandates.revocation_of(granted, "alice", 1),
        cancellation_of(cancelled, 1),
        later,
        cancellation_of(later, 1),
    ):
        cluster.submit(each)
    write_log(cluster, live), cluster.stop()
    replica = shutil.copytree(live, tmp_path / "replica")
    with open_store(backup.paths["gateway"]) as store:
        logs = GatewayLogs([live, replica])
        assert [complete(restore_checkout(store, logs, with_requests=False)) for _ in range(2)] == [2, 0]
    cluster = restart(backup)
    attempts = charge(cluster, granted, 1), approval(cancelled), approval(kept)
    expected = [Reason.MANDATE_REVOKED, Reason.REQUEST_CANCELLED, Reason.NONE]
    assert [reason_of(cluster.submit(each)) for each in attempts] == expected
    assert follow_up(cluster) == [Kind.TERMINATION]
    cluster.stop()
    assert cluster.audit().findings == []


WIDER = "mandate_terms = replace(mandate_terms, ':100', ':900')"


@pytest.mark.parametrize(
    ("node", "statement", "check", "message"),
    [
        ("gateway", "UPDATE decision SET outcome = 2 WHERE reason = 25", "follow-up", "request already paid"),
        ("gateway", "UPDATE decision SET outcome = 2 WHERE reason = 30", "follow-up", "had been revoked"),
        ("gateway", "UPDATE decision SET amount_minor = 61 WHERE amount_minor = 60", "follow-up", "charge limit"),
        ("gateway", "UPDATE decision SET amount_minor = 9 WHERE kind = 17", "follow-up", "asks for something"),
        ("gateway", f"UPDATE decision SET {WIDER} WHERE kind = 14", "follow-up", "asks for something else"),
        ("gateway", "UPDATE decision SET request_terms = 'x' WHERE kind = 17", "chain", "were altered"),
        ("gateway", "UPDATE decision SET metadata = '' WHERE kind = 17", "chain", "were altered"),
        ("gateway", "DELETE FROM open_authorization WHERE payer_bank = ''", "file", "does not match"),
        ("gateway", "DELETE FROM open_authorization WHERE payer_bank <> ''", "file", "does not match"),
        ("ICICI", f"UPDATE journal SET {WIDER} WHERE kind = 14", "atomicity", "per_period_minor=900"),
    ],
)  # fmt: skip
def test_the_audit_detects_each_broken_rule(history, tmp_path, node, statement, check, message):
    cluster = history.cluster.copy(tmp_path)
    alter(cluster.paths[node], statement)
    found = cluster.audit().findings
    assert any(each.check == check and message in each.message for each in found), list(map(str, found))
