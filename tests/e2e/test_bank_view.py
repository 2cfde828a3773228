"""A remote bank looks at its own business from its own directory. The tests run in order."""

import json

import httpx
import pytest

from orchestrator.config.ports import reserve_port
from tests.support.remote_bank import Host, move_sbi_elsewhere
from tests.support.running_cluster import RunningCluster, call
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.cluster]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with RunningCluster(tmp_path_factory.mktemp("cluster")) as cluster:
        config = cluster.folder / "cluster.yaml"
        settings = '  SBI:\n    net_debit_cap: "10"\n    memos: true\n'
        config.write_text(config.read_text().replace("  SBI:\n", settings))
        move_sbi_elsewhere(cluster)
        cluster.run("up")
        yield cluster


@pytest.fixture(scope="module")
def host(cluster, tmp_path_factory):
    host = Host(tmp_path_factory.mktemp("host"))
    host.copy(cluster)
    host.monitoring = f"127.0.0.1:{reserve_port()}"
    host.start("--monitoring", host.monitoring)
    try:
        wait_until(lambda: cluster.run("status", expect=None).returncode == 0, "SBI serves")
        yield host
    finally:
        host.stop()


def run(host, *arguments, expect=0):
    done = call(host.folder, "bank", *arguments)
    assert done.returncode == expect, done.stdout + done.stderr
    return done.stdout


def status(host, expect):
    run(host, "status", expect=expect)
    document = json.loads(run(host, "status", "-o", "json", expect=expect))
    return document, {warning["code"] for warning in document["warnings"]}


def test_the_status_and_the_metrics_warn_of_the_cap_and_of_a_debt(cluster, host):
    assert status(host, 0)[0]["node"]["is_ready"]
    with cluster.client("charlie") as client:
        client.pay("charlie@SBI", "alice@HDFC", "8.50", "INR", memo="rent")
    assert status(host, 16)[1] == {"cap_nearly_reached"}
    cluster.run("settlement", "close", "1")
    document, codes = status(host, 16)
    assert (codes, document["position"]["debts_minor"]) == ({"cap_nearly_reached", "debt_open"}, 850)

    def metrics():
        lines = httpx.get(f"http://{host.monitoring}/metrics", trust_env=False).text.splitlines()
        return {
            line.partition("{")[0]: float(line.split()[-1]) for line in lines if line.startswith("interbank_bank_")
        }

    wait_until(lambda: metrics().get("interbank_bank_debts_minor") == 850, "the node has asked the gateway")
    for name, value in document["position"].items():
        assert metrics()[f"interbank_bank_{'position_minor' if name == 'net_minor' else name}"] == value


def test_the_banks_report_agrees_with_the_operators(cluster, host):
    report = json.loads(run(host, "report", "--items", "-o", "json"))
    [position] = [row for row in cluster.report("settlement", "show", "1")["banks"] if row["bank"] == "SBI"]
    assert report["net_minor"] == position["net_minor"] == -850
    [item] = report["items"]
    assert (item["account"], item["other_account"], item["memo"]) == ("charlie@SBI", "alice@HDFC", "rent")
    assert item["transaction_id"] in run(host, "report", "--items")
    assert item["ledger_reference"] in run(host, "payments", "--account", "charlie", "-o", "csv")


def test_the_status_shows_the_position_without_the_node_and_the_node_without_the_gateway(cluster, host):
    host.stop()
    document, codes = status(host, 16)
    assert (document["node"], document["position"]["net_minor"], "node_not_serving" in codes) == (None, -850, True)
    host.start()
    # The supervisor may not have noticed the stop yet, so only the node itself can say that it is back.
    wait_until(lambda: json.loads(call(host.folder, "bank", "status", "-o", "json").stdout)["node"], "SBI answers")
    cluster.run("down")
    document, codes = status(host, 16)
    assert (document["node"]["in_doubt_minor"], document["position"]) == (0, None)
    assert "gateway_unavailable" in codes
