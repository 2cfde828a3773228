"""`cluster chaos` breaks links and nodes of a real cluster: payments that need them notice, and all heals."""

import json
import signal
import subprocess

import pytest

from interbank import PaymentRequest, new_payment_id
from orchestrator.config.cluster_yaml import load_config
from orchestrator.shell.session import connect
from tests.support.running_cluster import DEADLINE_S, RunningCluster
from tests.support.watching import wait_until

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with RunningCluster(tmp_path_factory.mktemp("links"), is_test=True) as cluster:
        cluster.run("up")
        yield cluster


class Held:
    """A fault, held by a running `cluster chaos` command."""

    def __init__(self, cluster, *words):
        self.process = cluster.begin("chaos", *words, "-o", "json", stdout=subprocess.PIPE)
        self.fault = json.loads(self.process.stdout.readline())["fault"]

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.process.kill()
        self.process.wait(DEADLINE_S)
        self.process.stdout.close()


def pay(cluster, payee):
    return cluster.shell_json("alice", f"pay {payee} 1 from ICICI")["payment"]["state"]


def test_missing_votes_decline_only_the_payments_of_that_bank(cluster):
    with connect(load_config(cluster.folder / "cluster.yaml")) as client:
        # Logged in before, since the gateway soon refuses payments with a bank that does not answer.
        client.log_in("alice", "alice123")
        request = PaymentRequest(new_payment_id(), "alice@ICICI", "bob@HDFC", 100, "INR")
        with Held(cluster, "cut", "HDFC->gateway") as held:
            assert client.pay(request).reason == "bank_unavailable"
            assert_only_hdfc_is_cut_off(cluster, held.fault)
    wait_until(lambda: not faults(cluster), "healed with its owner")
    wait_until(lambda: is_settled(cluster), "HDFC has heard")
    assert pay(cluster, "bob@HDFC") == "committed"


def assert_only_hdfc_is_cut_off(cluster, fault):
    assert fault["text"] == "cut HDFC->gateway"
    assert pay(cluster, "charlie@SBI") == "committed"
    status = json.loads(cluster.run("status", "-o", "json", expect=None).stdout)
    assert status["summary"].endswith("faults: 1 active")
    [hdfc] = [node for node in status["nodes"] if node["name"] == "HDFC"]
    assert "cut HDFC->gateway" in hdfc["info"]
    assert fault["id"] in cluster.run("chaos", "ls").stdout


def test_a_client_waits_out_a_short_partition_and_ctrl_c_ends_a_long_one(cluster):
    with Held(cluster, "partition", "client:gateway", "--for", "1s"):
        assert pay(cluster, "charlie@SBI") == "committed"
    with Held(cluster, "partition", "client:gateway", "--for", "60s") as held:
        held.process.send_signal(signal.SIGINT)
        assert held.process.wait(DEADLINE_S) == 130
    wait_until(lambda: not faults(cluster), "healed by Ctrl-C", within_s=2)
    assert pay(cluster, "charlie@SBI") == "committed"


def test_heal_ends_a_fault_and_its_command(cluster):
    with Held(cluster, "delay", "gateway:*", "--by", "50ms", "--for", "60s") as held:
        cluster.run("chaos", "heal", held.fault["id"])
        assert held.process.wait(DEADLINE_S) == 0
    assert "there is no fault 'f99'" in cluster.run("chaos", "heal", "f99", expect=1).stderr


def test_a_frozen_node_is_listed_and_healed_like_any_fault(cluster):
    cluster.run("chaos", "pause", "SBI", "--hold")
    assert "SBI is paused and held by chaos" in cluster.run("chaos", "ls").stdout
    assert cluster.run("chaos", "heal", "--all").stderr == "healed: pause SBI\n"
    assert json.loads(cluster.run("chaos", "ls", "-o", "json").stdout) == {"faults": [], "paused": []}


def faults(cluster):
    return json.loads(cluster.run("chaos", "ls", "-o", "json").stdout)["faults"]


def is_settled(cluster):
    return all(node["is_ready"] and not node["counters"].get("in_doubt") for node in cluster.nodes().values())


def test_a_node_that_sleeps_at_a_crash_point_goes_on(cluster):
    pid, orders = cluster.nodes()["HDFC"]["pid"], cluster.folder / "state" / "crash"
    words = "HDFC", "--at", "bank.batch.collected", "--action", "sleep", "--sleep", "300ms", "--wait", "60s"
    with cluster.begin("chaos", "crash", *words, "-o", "json", stdout=subprocess.PIPE) as ordered:
        # Pay only once the order is there, or has already been carried out.
        wait_until(lambda: [*orders.glob("*.order"), *orders.glob("*.fired")], "the order is there")
        cluster.shell("alice", "pay bob@HDFC 1 from ICICI", expect=None)
        said = json.loads(ordered.communicate(timeout=DEADLINE_S)[0])
    assert (said["is_hit"], said["recovered_after_s"] >= 0.3) == (True, True)
    assert cluster.nodes()["HDFC"]["pid"] == pid


def test_a_crash_point_that_is_not_reached_is_reported_and_its_order_removed(cluster):
    done = cluster.run("chaos", "crash", "SBI", "--at", "bank.vote.after-send", "--wait", "100ms", expect=1)
    first, last = done.stderr.splitlines()
    brought_by = "when payments run, and some are declined"
    assert first == f"SBI will crash when it reaches bank.vote.after-send, which happens {brought_by}"
    assert last == f"SBI did not reach bank.vote.after-send within 0.1 s; that happens {brought_by}"
    assert list((cluster.folder / "state" / "crash").iterdir()) == []
