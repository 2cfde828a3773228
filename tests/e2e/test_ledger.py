"""`audit`, `settlement` and `payment` on one cluster. The tests run in order, and the last one stops it."""

import json
import re
from contextlib import suppress

import pytest

from interbank import PaymentOrder, Unavailable, new_payment_id
from orchestrator.config.cluster_yaml import load_config
from orchestrator.shell.session import connect
from tests.support.databases import alter
from tests.support.running_cluster import DEADLINE_S, RunningCluster

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.cluster]

UNKNOWN_ID = "01890a5d-ac96-774b-bcce-b302099a8057"
OPENINGS = 8
"""The transactions that open the accounts of users.json."""
SETTLEMENT = """\
BANK   WITH HDFC  WITH ICICI  WITH SBI        NET  CURRENCY
HDFC           -   +1,000.00      0.00  +1,000.00  INR
ICICI  -1,000.00           -      0.00  -1,000.00  INR
SBI         0.00        0.00         -       0.00  INR
sum                                          0.00  INR
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    # One test waits until a payment times out.
    with RunningCluster(tmp_path_factory.mktemp("ledger"), payment_timeout_s=3) as cluster:
        cluster.run("up")
        yield cluster


@pytest.fixture(scope="module")
def transaction_id(cluster):
    return cluster.shell_json("alice", "pay bob@HDFC 1000 from ICICI")["payment"]["transaction_id"]


def explain(cluster, name):
    result = json.loads(cluster.run("payment", "explain", name, "-o", "json").stdout)
    return [f"{each['node']}: {each['event']}" for each in result["timeline"]], result["conclusion"]


@pytest.mark.usefixtures("transaction_id")
def test_a_running_cluster_is_audited_and_its_positions_sum_to_zero(cluster):
    report = json.loads(cluster.run("audit", "-o", "json").stdout)
    assert (report["is_clean"], report["decisions"], report["in_doubt"]) == (True, OPENINGS + 1, 0)
    assert report["money"]["INR"] == {
        "paid_in": 3_800_000,
        "customers": 3_800_000,
        "in_transit": 0,
        "external_flow": 0,
        "due_to_unread": 0,
    }
    *positions, period = cluster.run("settlement").stdout.splitlines()
    assert positions == SETTLEMENT.splitlines()
    assert period.endswith(f"Z, {OPENINGS + 1} decisions")


def test_the_opening_of_an_account_is_listed_as_that(cluster):
    assert re.search(r" open .* charlie@SBI +₹[\d,.]+ +committed", cluster.run("payment", "ls").stdout)


def test_a_payment_is_listed_and_shown(cluster, transaction_id):
    assert re.search(
        f"{transaction_id} +payment +alice@ICICI +bob@HDFC +₹1,000.00 +committed",
        cluster.run("payment", "ls").stdout,
    )
    shown = cluster.run("payment", "show", transaction_id).stdout
    assert re.findall(r"^(\w+): +committed", shown, re.MULTILINE) == ["gateway", "HDFC", "ICICI"]


def test_a_payment_is_explained_from_the_outbox_to_the_decision(cluster, transaction_id):
    timeline, conclusion = explain(cluster, transaction_id)
    expected = [
        "client: saved in the outbox: ₹1,000.00 from alice@ICICI to bob@HDFC",
        "gateway: started in epoch 1: sent prepare to ICICI and HDFC",
        "gateway: decided: committed",
    ]
    assert [line for line in timeline if line in expected] == expected
    for bank in ("ICICI", "HDFC"):
        steps = [
            f"{bank}: voted yes in epoch 1: placed the hold",
            f"gateway: received the vote of {bank}",
            f"{bank}: posted",
        ]
        assert [line for line in timeline if line in steps] == steps
    [request] = [line for line in timeline if line.startswith("gateway: requested by ")]
    assert re.search(r"alice with the certificate client/shell, who logged in at \S+Z from (::1|127\.0)", request)
    assert conclusion == "It was paid: all of its banks voted yes, and the gateway decided to commit."


def test_an_unknown_payment_is_an_error(cluster):
    error = cluster.run("payment", "explain", UNKNOWN_ID, expect=1).stderr
    assert UNKNOWN_ID in error


def time_out_a_payment(cluster):
    """Pay to a paused bank until its missing vote declines a payment, and return that payment's id."""
    with connect(load_config(cluster.folder / "cluster.yaml")) as client:
        client.login("alice", "alice123")
        for _ in range(10):
            request = PaymentOrder(new_payment_id(), "alice@ICICI", "bob@HDFC", 600, "INR")
            cluster.run("chaos", "pause", "HDFC", "--hold")
            try:
                with suppress(Unavailable):  # The gateway noticed the paused bank before the payment started.
                    assert client.send(request, DEADLINE_S).outcome == "declined"
                    return request.payment_id
            finally:
                cluster.run("chaos", "resume", "HDFC")
    raise AssertionError("no payment timed out")


def test_a_timeout_is_explained_by_the_outage_of_its_bank(cluster):
    timeline, conclusion = explain(cluster, time_out_a_payment(cluster))
    assert conclusion == "It was not paid: the gateway did not receive every bank's vote before the deadline."
    assert any(line.startswith("HDFC: ") and "paused" in line for line in timeline)


def test_an_altered_file_of_a_stopped_cluster_fails_the_audit(cluster):
    cluster.run("down")
    assert "could not be queried: gateway" in cluster.run("payment", "explain", UNKNOWN_ID, expect=1).stderr
    alter(cluster.folder / "state" / "SBI.db", "UPDATE account SET posted = posted + 500 WHERE name = 'alice'")
    first, *_, summary = cluster.run("audit", "--files", expect=8).stdout.splitlines()
    assert first.startswith("double entry: SBI: account alice has posted / held ")
    assert re.fullmatch(r"money FAILED 38,000.00 INR .* FAILED, findings: 3", summary)
