"""Requests and mandates are known to the audit, and outlast the loss of any database."""

import pytest
from msgspec.structs import replace

from interbank.blocking import run_without_loop
from nodes.core.history.replay import RecoveryError
from nodes.core.idempotency import IdempotencyConflict
from nodes.core.models import DecisionMessage, Prepare, Reason
from nodes.core.payment_requests import cancellation_of
from nodes.recovery.replay import Heads
from tests.support.checkout import (
    approval,
    assert_checkout_behaves_like,
    charge,
    reason_of,
    request,
    write_checkout_history,
)
from tests.support.credentials import COMMIT_LOG_KEY
from tests.support.databases import alter
from tests.support.every_kind import authorization
from tests.support.in_process_cluster import OPENING_MINOR, InProcessCluster
from tests.support.recovery import (
    declare_accounts,
    log_location,
    logging_commits,
    open_store,
    rebuild_bank,
    rebuild_gateway,
    recover_files,
)

pytestmark = pytest.mark.slow

BANKS = "HDFC", "ICICI"


@pytest.fixture(scope="module")
def history(tmp_path_factory):
    return write_checkout_history(tmp_path_factory.mktemp("history"))


def restart(cluster):
    restarted = InProcessCluster(cluster.paths["gateway"].parent)
    restarted.now_us = cluster.now_us
    return restarted


@pytest.mark.parametrize("lost", [(), BANKS, ("gateway",), ("gateway", *BANKS)], ids=" ".join)
def test_a_rebuilt_cluster_behaves_like_the_original(history, tmp_path, lost):
    paths = history.cluster.copy(tmp_path).paths
    for node in lost:
        paths[node].unlink()
        if node == "gateway":
            # The tests share this log, and a rehearsal does not append to it.
            rebuild_gateway(paths, log_location(history.cluster.paths[node].parent), is_rehearsal=True)
        else:
            rebuild_bank(paths, node, dict.fromkeys(("alice", "bob"), OPENING_MINOR))
    assert_checkout_behaves_like(history, tmp_path)


def test_a_ledger_whose_recovery_the_log_lacks_is_recovered_again(tmp_path):
    history, opening_minor = write_checkout_history(tmp_path), dict.fromkeys(("alice", "bob"), OPENING_MINOR)
    paths = history.cluster.paths
    with open_store(paths["gateway"]) as store, logging_commits(store, log_location(tmp_path)):
        declare_accounts(store, opening_minor)
    paths["HDFC"].unlink()
    rebuild_bank(paths, "HDFC", opening_minor)
    paths["gateway"].unlink()
    assert recover_files(paths, log_location(tmp_path)).recovered == ["gateway", "HDFC"]
    assert_checkout_behaves_like(history, tmp_path)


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
    run_without_loop(stale.gateway.store.close())
    for bank in stale.banks.values():
        run_without_loop(bank.store.close())
    rebuild_gateway(cluster.paths)
    cluster = restart(stale)
    assert reason_of(cluster.submit(approval(asked))) is Reason.REQUEST_ALREADY_PAID
    cluster.stop()
    assert cluster.audit().findings == []


@pytest.mark.parametrize("change", [{"payee_bank": "SBI"}, {"payee": "alice"}], ids=str)
def test_a_bank_cannot_forge_the_payment_of_a_request_before_a_recovery(tmp_path, change):
    cluster = InProcessCluster(tmp_path)
    with logging_commits(cluster.gateway.store, log_location(tmp_path)):
        cluster.submit(asked := request(900))
        cluster.pay()
    forged = replace(
        approval(asked, "SBI", "bob" if "payee" in change else "alice"), **{"payee_bank": "SBI"} | change
    )
    cluster.send("SBI", [Prepare(forged, 1)], [])
    cluster.send("SBI", [], [DecisionMessage(*forged.key, 1, commit=True)])
    cluster.stop()
    cluster.paths["gateway"].unlink()
    trusting = Heads([log_location(tmp_path)], COMMIT_LOG_KEY, unauthenticated=True)
    with pytest.raises(RecoveryError, match="it does not match its payment request"):
        rebuild_gateway(cluster.paths, heads=trusting)


WIDER = "mandate_terms = replace(mandate_terms, ':100', ':900')"
NOT_REQUESTED = "does not match its payment request"
NO_ZONE = "mandate_terms = replace(mandate_terms, 'UTC', 'Nowhere')"


@pytest.mark.parametrize(
    ("node", "statement", "check", "message"),
    [
        ("gateway", "UPDATE decision SET outcome = 2 WHERE reason = 25", "follow-up", "request was already paid"),
        ("gateway", "UPDATE decision SET outcome = 2 WHERE reason = 30", "follow-up", "had been revoked"),
        ("gateway", "UPDATE decision SET amount_minor = 61 WHERE amount_minor = 60", "follow-up", "the charge is"),
        ("gateway", f"UPDATE decision SET {NO_ZONE}", "follow-up", "its period cannot be determined"),
        ("gateway", "UPDATE decision SET amount_minor = 9 WHERE kind = 17", "follow-up", NOT_REQUESTED),
        ("gateway", f"UPDATE decision SET {WIDER} WHERE kind = 14", "follow-up", NOT_REQUESTED),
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
