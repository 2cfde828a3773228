"""`cluster bench` with real clusters: it measures, it cleans up, and it fails when its audit does."""

import json
import subprocess
from uuid import uuid4

import pytest

from nodes.core.ledger import Entry, LedgerChanges
from nodes.core.models import Decision, Outcome, Payment, Reason
from nodes.storage.sqlite.bank import BankStore
from nodes.storage.sqlite.gateway import GatewayStore
from tests.support.watching import processes_of, wait_until

pytestmark = pytest.mark.cluster


def test_a_second_of_load_is_measured_and_its_books_are_clean(cluster, tmp_path):
    loads = [word for name in ("one", "callers", "batch") for word in ("--load", name)]
    sizes = ("--batch", "64", "--callers", "16", "--for", "1s", "--scratch", str(tmp_path))
    document = json.loads(cluster.run("bench", *loads, *sizes, "-o", "json").stdout)
    titles = [load["title"] for load in document["loads"]]
    assert titles == ["one", "callers, 32 at once", "batch, 64 a message"]
    for load in document["loads"]:
        assert load["audit"] == {"is_clean": True, "faults": []}
        assert load["not_committed"] == {}
        assert 0 < load["latency_ms"]["p50"] <= load["latency_ms"]["p99"] <= load["latency_ms"]["max"]
        assert sum(load["payments_by_tenth_of_second"]) == pytest.approx(load["payments"], rel=0.2)
        by_name = {process["name"]: process for process in load["processes"]}
        assert list(by_name) == ["gateway", "BANK01", "BANK02", "callers"]
        assert all(process["rss_bytes"] > 10_000_000 for process in by_name.values())
    one, callers, batch = document["loads"]
    # A payment alone needs its own fsync; payments together share one.
    assert one["processes"][0]["fsyncs"] == pytest.approx(one["payments"], abs=5)
    assert callers["processes"][0]["fsyncs"] < callers["payments"] / 4
    assert batch["processes"][0]["fsyncs"] < batch["payments"] / 8
    assert not list(tmp_path.iterdir())
    assert not processes_of(tmp_path)


def test_the_running_cluster_can_be_benchmarked(cluster):
    words = ("bench", "--here", "--load", "one", "--for", "500ms")
    before = cluster.shell("alice", "balance")
    shown = cluster.run(*words, password="alice123").stdout.splitlines()
    assert shown[1].split()[0] == "one"
    assert shown[1].endswith("clean")
    refused = cluster.run(*words, expect=1)
    assert "set CLUSTER_PASSWORD to the password of alice" in refused.stderr
    guessed = cluster.run(*words, password="bob123", expect=1)
    assert "UNAUTHENTICATED: user or password is wrong" in guessed.stderr
    assert len(cluster.shell("alice", "balance").splitlines()) == len(before.splitlines())


def test_wrong_books_fail_the_bench_and_are_named(cluster):
    """HDFC's books are consistent and have the payment, but the gateway has recorded another amount."""
    cluster.run("down")
    post_another_amount(cluster.folder / "state")
    cluster.run("up")
    failed = cluster.run("bench", "--here", "--load", "one", "--for", "500ms", password="alice123", expect=1)
    assert failed.stdout.splitlines()[1].endswith("FAILED")
    assert "error: one: the audit failed: " in failed.stderr
    assert "posted as 1 INR from alice to bob; the decision was 2 INR from alice to bob" in failed.stderr


def post_another_amount(state):
    """Have alice pay bob at HDFC, 2 by the gateway's records and 1 by the bank's."""
    payment = Payment(uuid4().bytes, "alice", "HDFC", "bob", "HDFC", 2, "INR", "")
    committed = Outcome.COMMITTED, Reason.NONE
    gateway = GatewayStore.open(state / "gateway.db")
    gateway.commit([Decision(gateway.last_sequence() + 1, 1, payment, *committed, 0, 0)], [], 0)
    gateway.close()
    books = BankStore.open(state / "HDFC.db", "HDFC")
    payer, payee = books.load_account("alice"), books.load_account("bob")
    payer.posted, payee.posted = payer.posted - 1, payee.posted + 1
    entry = Entry(*payment.key, 1, *committed, "alice", "bob", 1, "INR", 0)
    books.commit(LedgerChanges([payer, payee], [], [], [entry]), 0)
    books.close()


def test_a_terminated_bench_leaves_nothing_behind(cluster, tmp_path):
    # Far longer than the test waits: the bench must not end because its time is over.
    words = ("bench", "--load", "one", "--for", "10m", "--scratch", str(tmp_path))
    with cluster.begin(*words, stderr=subprocess.PIPE) as bench:
        try:
            while "warming up" not in bench.stderr.readline():
                assert bench.poll() is None
            bench.terminate()  # treated like Ctrl-C
            said = bench.communicate(timeout=120)[1]
            assert (bench.returncode, said.splitlines()[-1]) == (130, "interrupted"), said
        finally:
            bench.kill()
    wait_until(lambda: not processes_of(tmp_path), "every process gone")
    assert not list(tmp_path.iterdir())
