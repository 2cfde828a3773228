"""HDFC has its own ledger, a table in PostgreSQL. Either side is restored, and no money is made or lost."""

import json
import os
import signal
import ssl
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import httpx
import psycopg
import pytest
from playwright.sync_api import expect

from interbank.v1.bank_pb2 import ListInDoubtRequest
from nodes.common.lock import owner_pid
from nodes.health.status import leaders
from orchestrator.admin.client import connect_bank
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.paths import ClusterFolder
from tests.support.browser import assert_accessible
from tests.support.failpoints import held_at
from tests.support.own_ledger import wait_for_outbox
from tests.support.replicated import ReplicatedCluster
from tests.support.running_cluster import RunningCluster
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow]

OPENING = {"alice": 500_000, "bob": 300_000}
BACK_UP = "CREATE TABLE old_accounts AS TABLE accounts; CREATE TABLE old_transfers AS TABLE transfers"
RESTORE = """
LOCK accounts, transfers;
SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = user AND pid <> pg_backend_pid();
UPDATE accounts SET balance = old.balance FROM old_accounts AS old WHERE old.id = accounts.id;
DELETE FROM transfers WHERE id NOT IN (SELECT id FROM old_transfers);
SELECT setval(pg_get_serial_sequence('transfers', 'position'), max(position)) FROM transfers
"""
WITHDRAW_ALL = "UPDATE accounts SET balance = 0 WHERE user_name = 'bob'"


def start(tmp_path, **options):
    cluster = RunningCluster(tmp_path, has_sbi=False, **options)
    cluster.set_ledger("HDFC", "example")
    with (cluster.folder / "cluster.yaml").open("a") as config:
        # A test may hold a node at a failpoint, and the supervisor must not replace it meanwhile.
        config.write("liveness: {hung_after: 5m}\n")
    return cluster


@pytest.fixture
def cluster(tmp_path):
    with start(tmp_path, is_test=True) as cluster:
        cluster.run("up")
        yield cluster


def connect(cluster):
    options = json.loads(ClusterFolder(cluster.folder).example_ledger("HDFC").options.read_text())
    return psycopg.connect(options["dsn"])


def sql(cluster, statement):
    with connect(cluster) as database:
        cursor = database.execute(statement)
        return cursor.fetchall() if cursor.description else None


def changes(cluster):
    """Return how each account in the ledger differs from what it was at first."""
    rows = sql(cluster, "SELECT user_name, balance FROM accounts")
    return {name: minor - OPENING.get(name, 0) for name, minor in rows if minor != OPENING.get(name, 0)}


def node(cluster):
    return connect_bank(load_config(cluster.folder / "cluster.yaml"), "HDFC")


def leader(cluster):
    return next(each for each in leaders(list(cluster.nodes().values())) if each.node == "HDFC")


def pay(cluster, payer, payee, amount):
    with cluster.client(payer.partition("@")[0]) as client:
        result = client.pay(payer, payee, amount, "INR")
        client.balances()  # which waits until the banks have the decision
    return result.reason or result.outcome


def begin_hold(cluster, threads):
    """Have HDFC hold 7.00 of alice for a payment on which ICICI, which is paused, does not vote."""
    client = cluster.client("alice")
    os.kill(cluster.nodes()["ICICI"].pid, signal.SIGSTOP)
    threads.submit(client.pay, "alice@HDFC", "bob@ICICI", "7", "INR")
    with node(cluster) as bank:
        wait_until(lambda: bank.call(ListInDoubtRequest()).holds, "a hold")
    return client


def wait_until_stopped(cluster):
    # Not the node itself: `status` shows the supervisor's last health check, which can be a second old.
    wait_until(lambda: leader(cluster).counters.get("own_ledger", {}).get("stopped"), "the node to stop")


def assert_stopped(cluster):
    wait_until_stopped(cluster)
    before = changes(cluster)
    assert pay(cluster, "alice@HDFC", "bob@ICICI", "1") == "bank_unavailable"
    assert changes(cluster) == before


def correct(cluster):
    result = json.loads(
        cluster.run("reconcile", "HDFC", "--correct", "--reason", "test", "-o", "json", stdin="y\n").stdout
    )
    assert pay(cluster, "alice@HDFC", "bob@ICICI", "1") == "committed"
    wait_for_outbox(cluster.folder)  # Until then, the payment is still in the suspense account.
    assert "HDFC has its own ledger: the audit checks only the transfers" in cluster.run("audit").stdout
    return result


@pytest.mark.ci
def test_a_restored_ledger_stops_the_node_until_an_operator_corrects_it(cluster):
    cluster.shell("alice", "pay bob@ICICI 100 from HDFC")
    cluster.shell("alice", "authorize bob@ICICI 20 from HDFC")
    wait_until(
        lambda: changes(cluster) == {"alice": -12_000, "@clearing": 10_000, "@suspense": 2_000}, "transfers"
    )
    sql(cluster, BACK_UP)
    cluster.shell("bob", "pay alice@ICICI 50 from HDFC")
    cluster.shell("bob", "authorize alice@ICICI 3 from HDFC")
    wait_for_outbox(
        cluster.folder
    )  # A transfer in flight could deadlock with the restore, or be applied after it.
    with (
        cluster.client("alice") as alice,
        ThreadPoolExecutor(1) as threads,
        held_at(
            ClusterFolder(cluster.folder).failpoint_file("gateway"), "gateway.decision.before-write"
        ) as is_held,
    ):
        # Both banks have voted at that point, so no timeout ends the hold before the node has noticed the restore.
        threads.submit(alice.pay, "alice@HDFC", "bob@ICICI", "7", "INR")
        wait_until(is_held, "a hold")
        assert changes(cluster)["@suspense"] == 3_000
        sql(cluster, f"{RESTORE}; {WITHDRAW_ALL}")
        wait_until_stopped(cluster)
    with node(cluster) as bank:
        wait_until(lambda: not bank.call(ListInDoubtRequest()).holds, "the end of the hold")
    assert_stopped(cluster)
    assert changes(cluster)["@suspense"] == 2_000
    assert "ledger_stopped" in {code for _, code in cluster.warnings()}
    assert "own ledger: HDFC: the ledger differs" in cluster.run("audit", expect=8).stdout
    assert "-₹53.00" in cluster.run("reconcile", "HDFC", expect=1).stdout
    assert "no confirmation" in cluster.run("reconcile", "HDFC", "--correct", "--reason", "x", expect=1).stderr
    assert correct(cluster)["newly_unapplied_minor"] == {"bob": -5_300}
    assert sum(changes(cluster).values()) == -OPENING["bob"]
    assert (changes(cluster)["@suspense"], changes(cluster)["@unapplied"]) == (2_300, -5_300)


def test_a_restored_cluster_does_not_vote_until_the_later_payments_are_undone_in_the_ledger(cluster):
    cluster.shell("alice", "pay bob@ICICI 100 from HDFC")
    cluster.shell("alice", "authorize bob@ICICI 20 from HDFC")
    cluster.run("backup", "backup")
    assert pay(cluster, "alice@HDFC", "bob@ICICI", "30") == "committed"
    assert pay(cluster, "alice@ICICI", "bob@HDFC", "50") == "committed"
    cluster.shell("alice", "authorize bob@ICICI 3 from HDFC")
    sql(cluster, WITHDRAW_ALL)
    with ThreadPoolExecutor(1) as threads, begin_hold(cluster, threads):
        os.kill(cluster.nodes()["ICICI"].pid, signal.SIGKILL)
        cluster.run("down")
    assert "`cluster reconcile HDFC --correct" in cluster.run("restore", "--yes", "backup").stderr
    assert "hint: cluster reconcile HDFC" in cluster.run("up", expect=16).stdout
    assert_stopped(cluster)
    assert correct(cluster)["newly_unapplied_minor"] == {"bob": -5_000}
    expected = {"alice": -12_100, "bob": -300_000, "@clearing": 10_100, "@suspense": 2_000, "@unapplied": -5_000}
    assert changes(cluster) == expected


@pytest.mark.parametrize("lost", [["HDFC"], ["HDFC", "ICICI", "gateway"]], ids=["without a backup", "all nodes"])
def test_after_a_recovery_the_ledger_receives_only_what_it_lacks_and_the_hold_is_reversed(cluster, lost):
    cluster.shell("alice", "pay bob@ICICI 60 from HDFC")
    cluster.shell("alice", "authorize bob@ICICI 20 from HDFC")
    if "gateway" in lost:
        cluster.run("backup")
    with cluster.client("alice") as alice:
        authorization = alice.authorize("alice@HDFC", "bob@HDFC", "9", "INR")
    assert pay(cluster, "alice@HDFC", "bob@ICICI", "40") == "committed"
    wait_until(lambda: changes(cluster).get("@clearing") == 10_000, "transfers")
    with (
        cluster.client("bob") as bob,
        connect(cluster) as ledger,
        ThreadPoolExecutor(1) as threads,
        begin_hold(cluster, threads),
    ):
        ledger.execute("LOCK transfers IN EXCLUSIVE MODE")  # The capture commits, but its transfer must wait.
        assert bob.capture(authorization.transaction_id).outcome == "committed"
        pids = [cluster.nodes()[name].pid for name in ("HDFC", "gateway", "ICICI")]
        for pid in (owner_pid(ClusterFolder(cluster.folder).supervisor_lock), *pids):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        ledger.close()
    cluster.run("down")
    for path in [path for name in lost for path in cluster.folder.glob(f"state/{name}.db*")]:
        path.unlink()
    assert "`cluster reconcile HDFC --correct" in cluster.run("recover", "--yes").stderr
    assert "hint: cluster reconcile HDFC" in cluster.run("up", expect=16).stdout
    assert_stopped(cluster)
    assert correct(cluster)["corrected_minor"] == {"@suspense": -1_600, "alice": 700, "bob": 900}
    assert changes(cluster) == {"alice": -13_000, "bob": 900, "@clearing": 10_100, "@suspense": 2_000}


def test_a_node_stays_stopped_through_a_failover_and_its_successor_is_corrected(tmp_path):
    with ReplicatedCluster(tmp_path, has_sbi=False, lease_duration="3s") as cluster:
        cluster.set_ledger("HDFC", "example")
        cluster.run("up")
        sql(cluster, BACK_UP)
        assert pay(cluster, "alice@HDFC", "bob@ICICI", "30") == "committed"
        wait_for_outbox(cluster.folder)
        sql(cluster, RESTORE)
        wait_until(lambda: leader(cluster).counters["own_ledger"]["stopped"], "the node to stop")
        os.kill(pid := leader(cluster).pid, signal.SIGKILL)
        wait_until(
            lambda: (new := leader(cluster)).pid != pid and new.counters and new.is_ready,
            "a failover",
        )
        assert leader(cluster).counters["own_ledger"]["stopped"]
        assert correct(cluster)["corrected_minor"] == {"@clearing": 3_000, "alice": -3_000}


def test_people_see_no_balance_that_is_not_known_and_are_told_why(tmp_path, open_page):
    with start(tmp_path, is_web=True) as cluster:
        cluster.run("up")
        statement = cluster.shell("alice", "pay bob@ICICI 100 from HDFC", "statement at HDFC")
        assert "has its own ledger" in statement
        assert "opening" not in statement
        refused = cluster.run("account", "freeze", "bob@HDFC", "--reason", "case 12", expect=3)
        assert "keeps its own ledger" in refused.stderr
        page = open_page(cluster, "alice", "/account/statement")
        expect(page.get_by_text("This bank has its own ledger")).to_have_count(1)
        expect(page.get_by_text("Opening balance")).to_have_count(1)
        assert_accessible(page)
        certs = cluster.folder / "certs"
        context = ssl.create_default_context(cafile=certs / "ca/ca.crt")
        context.load_cert_chain(certs / "client/shell.crt", certs / "client/shell.key")
        with httpx.Client(base_url=f"{cluster.api_url}/v1", verify=context, trust_env=False, timeout=30) as api:
            token = api.post("/sessions", json={"user": "alice", "password": "alice123"}).json()["token"]
            listed = api.get("/statements", headers={"Authorization": f"Bearer {token}"}).json()
        assert [each["account"] for each in listed["data"]] == ["alice@ICICI"]
        assert [set(each) for each in listed["without_balances"][0]["movements"]] == [{"payment", "change_minor"}]
        sql(cluster, "DELETE FROM transfers")
        page = open_page(cluster, "dave", "/overview")
        expect(page.locator("#node-HDFC")).to_contain_text("Not reconciled")
        expect(page.locator("#ledgers")).to_contain_text("not counting the balances at HDFC")
        with cluster.client("alice") as client:
            assert list(client.balances().unavailable_banks) == ["HDFC"]
