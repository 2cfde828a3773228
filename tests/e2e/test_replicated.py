"""The cluster of `cluster init --replicated` under its supervisor. Most tests share one, in order."""

import asyncio
import json
import os
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from subprocess import PIPE

import psutil
import pytest
from click.testing import CliRunner

from interbank import AsyncClient, Client, NotFound
from interbank.names import transaction_id_from_key
from interbank.v1.account_pb2 import ListAccountsRequest
from orchestrator.admin.client import connect_gateway
from orchestrator.admin.money.accounts import list_accounts
from orchestrator.cli.users import user
from tests.support.replicated import ReplicatedCluster
from tests.support.timing import wait_until

pytestmark = pytest.mark.slow
PASSWORD = "correct horse battery"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with ReplicatedCluster(tmp_path_factory.mktemp("replicated"), lease_duration="3s", has_sbi=False) as cluster:
        cluster.run("up")
        yield cluster


def pids(cluster):
    return {name: node.pid for name, node in cluster.nodes().items()}


def pay_once_all_are_ready(cluster):
    wait_until(lambda: all(node.is_ready for node in cluster.nodes().values()), "all are ready")
    assert cluster.shell_json("alice", "pay bob@ICICI 1 from HDFC")["payment"]["state"] == "committed"


@pytest.mark.ci
def test_status_shows_one_leader_of_each_node_and_the_database(cluster):
    pay_once_all_are_ready(cluster)
    *replicas, postgres = json.loads(cluster.run("status", "-o", "json").stdout)["nodes"]
    leaders = [each["node"] for each in replicas if each["info"].startswith("leader")]
    assert (
        leaders == [each["node"] for each in replicas if each["info"] == "follower"] == list(cluster.config.nodes)
    )
    assert psutil.Process(postgres["pid"]).name() == "postgres"


@pytest.mark.ci
def test_logs_of_a_node_are_those_of_all_its_replicas(cluster):
    for name, expected in ("gateway", {"gateway-1", "gateway-2"}), ("hdfc-2", {"HDFC-2"}):
        lines = cluster.run("logs", name, "-n", "9999", "-o", "json").stdout.splitlines()
        assert {json.loads(line)["node"] for line in lines} == expected


@pytest.mark.ci
async def test_both_clients_repeat_a_capture_and_a_refund_until_a_killed_leader_is_replaced(cluster):
    options = cluster.config.addresses["gateway"], cluster.config.folder.certs, "shell"
    cluster.shell("alice", "authorize bob@ICICI 5 from HDFC id reserved", "pay bob@ICICI 3 from HDFC id paid")
    paid, reserved = (transaction_id_from_key(key, "alice") for key in ("paid", "reserved"))
    with Client(*options) as blocking:
        async with AsyncClient(*options) as client:
            blocking.login("bob", "bob123")
            await client.login("bob", "bob123")
            os.kill(killed := pids(cluster)[cluster.leader("gateway")], signal.SIGKILL)
            results = await asyncio.gather(asyncio.to_thread(blocking.refund, paid), client.capture(reserved))
    assert [each.moved_minor for each in results] == [300, 500]
    wait_until(lambda: killed not in pids(cluster).values(), "the supervisor has noticed")
    pay_once_all_are_ready(cluster)


@pytest.mark.parametrize("node", ["HDFC", "gateway"])
def test_restart_takes_the_leader_last_and_no_payment_fails(cluster, node):
    def pay_during_restart(_):
        states = set()
        while restart.poll() is None:
            states.add(client.pay("alice@HDFC", "bob@ICICI", "0.01", "INR").outcome)
        return states

    leader = cluster.leader(node)
    client = Client(cluster.config.addresses["gateway"], cluster.config.folder.certs, "shell")
    with client, ThreadPoolExecutor() as pool:
        client.login("alice", "alice123")
        with cluster.begin("restart", node, "-o", "json", stdout=PIPE) as restart:
            assert list(pool.map(pay_during_restart, range(4))) == [{"committed"}] * 4
            assert [json.loads(line)["node"] == leader for line in restart.stdout] == [False, True]
    assert restart.returncode == 0


@pytest.mark.ci
def test_a_new_user_is_usable_at_once_and_a_deposit_survives_a_failover(cluster):
    """docs/how-to/accounts.md shows the rest of `cluster user` and `cluster account`."""
    # In this process, so that the nodes get no extra time from a command that exits and another that starts.
    add = ["add", "frank", "--account", "hdfc=5", "-o", "json", "-f", str(cluster.folder / "cluster.yaml")]
    added = CliRunner().invoke(user, add, input=PASSWORD)
    with connect_gateway(cluster.config) as gateway:
        assert list_accounts(gateway, ListAccountsRequest(user="frank")).accounts
    assert json.loads(added.stdout) == {"user": "frank", "change": "added", "notes": []}
    balance = "shell", "-u", "frank", "-e", "balance"
    assert "₹5.00" in cluster.run(*balance, password=PASSWORD).stdout

    deposit = "account", "deposit", "frank@HDFC", "10", "--id", "slip-1", "--reason", "cash", "-o", "json"
    os.kill(cluster.nodes()[cluster.leader("gateway")].pid, signal.SIGKILL)
    results = [json.loads(cluster.run(*deposit).stdout) for _ in range(2)]
    assert [(each["outcome"], each["replayed"]) for each in results] == [
        ("committed", False),
        ("committed", True),
    ]
    [listed] = json.loads(cluster.run("account", "ls", "--of", "frank", "-o", "json").stdout)["accounts"]
    assert (listed["account"], listed["status"], listed["posted_minor"]) == ("frank@HDFC", "active", 1500)

    cluster.run("user", "disable", "frank")
    assert "wrong" in cluster.run(*balance, password=PASSWORD, expect=1).stderr
    assert "frank" in cluster.run("user", *add, stdin=PASSWORD, expect=1).stderr
    pay_once_all_are_ready(cluster)


def test_without_the_database_nodes_are_unready_and_none_is_restarted(cluster):
    before = pids(cluster)
    cluster.run("chaos", "pause", "postgres", "--hold")
    wait_until(lambda: not any(node.is_ready for node in cluster.nodes().values()), "none is ready")
    assert all(node.is_responding and node.reason for node in list(cluster.nodes().values())[:-1])
    # This leaves stopped backends behind, which keep a new server from starting.
    os.kill(before["postgres"], signal.SIGKILL)
    pay_once_all_are_ready(cluster)
    assert [name for name, pid in pids(cluster).items() if pid != before[name]] == ["postgres"]


@pytest.mark.ci
def test_down_stops_the_database_last_and_wipe_deletes_it(cluster):
    server = psutil.Process(pids(cluster)["postgres"])
    cluster.run("down")
    events = map(json.loads, cluster.run("events", "-o", "json").stdout.splitlines())
    *_, last = (event for event in events if event["event"] == "terminated")
    assert (last["node"], last["reason_code"], server.is_running()) == ("postgres", "exited", False)
    cluster.run("down", "--wipe", "--yes")
    assert not cluster.config.folder.state.exists()


def test_a_stopping_leader_leaves_a_payment_without_a_vote_to_its_successor(tmp_path):
    """Draining a host stops the leaders of a bank and of the gateway together."""

    def has_started():
        with suppress(NotFound):
            return client.payment("drained")

    # The timeout must expire while the leader waits for its calls, which it does for three seconds.
    with ReplicatedCluster(tmp_path, has_sbi=False, lease_duration="10s", payment_timeout_s=2.8) as cluster:
        cluster.run("up")
        wait_until(lambda: cluster.leader("HDFC") and cluster.leader("gateway"), "the leaders are known")
        bank, gateway = (psutil.Process(pids(cluster)[cluster.leader(node)]) for node in ("HDFC", "gateway"))
        with cluster.client("alice") as client, ThreadPoolExecutor() as pool:
            bank.suspend()
            payment = pool.submit(client.pay, "alice@ICICI", "bob@HDFC", "1", "INR", idempotency_key="drained")
            wait_until(has_started, "the payment is in flight")
            gateway.terminate()
            wait_until(lambda: not gateway.is_running(), "the leader has exited")
            with suppress(psutil.NoSuchProcess):  # The supervisor may have replaced the hung bank.
                bank.resume()
            assert payment.result().outcome == "committed"
        cluster.run("audit")
