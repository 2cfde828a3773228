"""`cluster bench` with real clusters: it measures, audits and cleans up."""

import json
from uuid import uuid4

import pytest

from nodes.core.ledger import Entry, LedgerChanges
from nodes.core.models import Decision, Outcome, Payment, Reason
from nodes.storage.sqlite.bank import BankStore
from nodes.storage.sqlite.gateway import GatewayStore
from orchestrator.chaos.bench import bench_cluster, make_loads, measure
from tests.support.processes import processes_of
from tests.support.running_cluster import call

pytestmark = pytest.mark.cluster


def test_a_load_is_measured_and_passes_its_audit(tmp_path):
    loads = [arg for name in ("callers", "history") for arg in ("--load", name)]
    sizes = ("--batch", "64", "--history", "100", "--callers", "16", "--for", "800ms", "--scratch", str(tmp_path))
    done = call(tmp_path, "bench", *loads, *sizes, "-o", "json", within_s=110)
    assert done.returncode == 0, done.stderr
    document = json.loads(done.stdout)
    titles = [load["title"] for load in document["loads"]]
    assert titles == ["callers, 32 at once", "history, 64 a message, 100 before"]
    for load in document["loads"]:
        assert load["audit"] == {"is_clean": True, "findings": []}
        assert load["not_committed"] == {}
        assert 0 < load["latency_ms"]["p50"] <= load["latency_ms"]["p99"] <= load["latency_ms"]["max"]
        by_name = {process["name"]: process for process in load["processes"]}
        assert list(by_name) == ["gateway", "BANK01", "BANK02", "callers"]
        assert all(process["rss_bytes"] > 10_000_000 for process in by_name.values())
        # Concurrent payments share fsyncs.
        assert 0 < by_name["gateway"]["fsyncs"] < load["payments"]
    assert not list(tmp_path.iterdir())
    assert not processes_of(tmp_path)


def test_a_ledger_that_disagrees_fails_the_audit(tmp_path):
    """The bank's ledger is consistent and has the payment, but the gateway has recorded another amount."""
    load = make_loads(1, [1])[0]
    with bench_cluster(load, tmp_path) as bench:
        bench.down()
        post_another_amount(bench.folder.state)
        bench.up()
        findings = measure(bench, load, 0.1, lambda _: None).findings
    assert any("posted as 1 INR from payer-0 to payer-1; the decision was 2 INR" in each for each in findings)


def post_another_amount(state):
    """Have payer-0 pay payer-1 at BANK01, 2 by the gateway's records and 1 by the bank's."""
    payment = Payment(uuid4().bytes, "payer-0", "BANK01", "payer-1", "BANK01", 2, "INR", "")
    committed = Outcome.COMMITTED, Reason.NONE
    gateway = GatewayStore.open(state / "gateway.db")
    gateway.commit([Decision(gateway.last_sequence() + 1, 1, payment, *committed, 0, 0)], [], 0)
    gateway.close()
    ledger = BankStore.open(state / "BANK01.db", "BANK01")
    payer, payee = ledger.load_account("payer-0"), ledger.load_account("payer-1")
    payer.posted, payee.posted = payer.posted - 1, payee.posted + 1
    entry = Entry(*payment.key, 1, *committed, "payer-0", "payer-1", 1, "INR", 0)
    ledger.commit(LedgerChanges([payer, payee], [], [], [entry]), 0)
    ledger.close()
