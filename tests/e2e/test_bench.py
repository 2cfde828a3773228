"""`cluster bench` with real clusters: it measures, it cleans up, and it fails when its audit does."""

import asyncio
import json
from uuid import uuid4

import pytest
from msgspec.structs import replace

from nodes.bank.batch import commit, load_state
from nodes.core.history.hash_chain import HashChain
from nodes.core.models import Decision, DecisionMessage, Outcome, Prepare, Reason, Transaction
from nodes.storage import database_at
from nodes.storage.gateway_changes import GatewayChanges

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


@pytest.mark.ci
def test_a_load_is_measured_and_passes_its_audit(cluster, tmp_path):
    loads = [arg for name in ("unary", "callers", "history") for arg in ("--load", name)]
    sizes = ("--batch", "64", "--history", "100", "--callers", "16", "--for", "1s", "--scratch", str(tmp_path))
    document = json.loads(cluster.run("bench", *loads, *sizes, "-o", "json").stdout)
    titles = [load["title"] for load in document["loads"]]
    assert titles == ["unary, 16 at once", "callers, 32 at once", "history, 64 a message, 100 before"]
    for load in document["loads"]:
        assert load["audit"] == {"is_clean": True, "findings": []}
        assert load["not_committed"] == {}
        assert 0 < load["latency_ms"]["p50"] <= load["latency_ms"]["p99"] <= load["latency_ms"]["max"]
        assert 0 < sum(load["payments_by_tenth_of_second"]) <= load["payments"]
        by_name = {process["name"]: process for process in load["processes"]}
        assert list(by_name) == ["gateway", "BANK01", "BANK02", "callers"]
        assert all(process["rss_bytes"] > 10_000_000 for process in by_name.values())
        assert by_name["gateway"]["fsyncs"] > 0
    # The payments of a message share fsyncs at any speed. Single payments do so only if they arrive close
    # together, which a busy machine prevents; tests/unit/nodes/gateway/test_engine.py covers those.
    batched = document["loads"][-1]
    assert batched["processes"][0]["fsyncs"] < batched["payments"]
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("options", ["--load crowd-one-address", "--load crowd --passkeys"])
def test_each_customer_of_a_crowd_completes_one_checkout(cluster, tmp_path, options):
    done = cluster.run("bench", *options.split(), "--customers", "3", "--scratch", str(tmp_path), "-o", "json")
    [load] = json.loads(done.stdout)["loads"]
    assert (load["payments"], load["not_committed"], load["audit"]["findings"]) == (3, {}, [])
    assert {"console", "api"} < {process["name"] for process in load["processes"]}


def test_the_running_cluster_can_be_benchmarked(cluster):
    args = ("bench", "--here", "--load", "one", "--for", "100ms")
    shown = cluster.run(*args, password="alice123").stdout.splitlines()
    assert shown[1].split()[0] == "one"
    assert shown[1].endswith("clean")
    rejected = cluster.run(*args, expect=1)
    assert "set CLUSTER_PASSWORD to the password of alice" in rejected.stderr
    guessed = cluster.run(*args, password="bob123", expect=1)
    assert "the load generator failed: UNAUTHENTICATED" in guessed.stderr


def test_a_ledger_that_disagrees_fails_the_bench(cluster):
    """HDFC's ledger is consistent and has the payment, but the gateway has recorded another amount."""
    cluster.run("down")
    asyncio.run(post_another_amount(cluster.folder / "state"))
    cluster.run("up")
    failed = cluster.run("bench", "--here", "--load", "one", "--for", "100ms", password="alice123", expect=1)
    assert failed.stdout.splitlines()[1].endswith("FAILED")
    assert all(amount in failed.stderr for amount in ("₹0.01", "₹0.02"))


async def post_another_amount(state):
    """Have alice pay bob at HDFC, 2 by the gateway's records and 1 by the bank's."""
    payment = Transaction(uuid4().bytes, "alice", "HDFC", "bob", "HDFC", 2, "INR", "")
    async with await database_at(state / "gateway.db").open_gateway() as gateway:
        chain = HashChain(await gateway.chain_head())
        decisions = [Decision(chain.head.last_sequence + 1, 1, payment, Outcome.COMMITTED, Reason.NONE, 0, 0)]
        chain.append(decisions, 0)
        await gateway.commit(GatewayChanges(decisions, chain=chain.take_changes()))
    async with await database_at(state / "HDFC.db").open_bank("HDFC") as store:
        bank = await load_state("HDFC", store)
        bank.participant.ledger.cache(await store.load_accounts(bank.participant.missing_accounts([payment])))
        bank.participant.prepare(Prepare(replace(payment, amount_minor=1), 1), has_consent=True)
        bank.participant.decide(DecisionMessage(*payment.key, 1, commit=True))
        await commit(bank, 0)
