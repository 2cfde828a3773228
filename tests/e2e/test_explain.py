"""`payment explain` in a real cluster: why a payment ended as it did, from every record of it."""

import json
import re
from contextlib import suppress

import pytest

from interbank import PaymentRequest, Unavailable, new_payment_id
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.paths import ClusterFolder
from orchestrator.shell.session import connect

pytestmark = pytest.mark.cluster


def explain(cluster, payment_id):
    answer = json.loads(cluster.run("payment", "explain", payment_id, "-o", "json").stdout)
    return [f"{moment['who']}: {moment['what']}" for moment in answer["timeline"]], answer["conclusion"]


def test_a_payment_is_explained_from_beginning_to_end(cluster):
    paid = cluster.shell_json("alice", "pay bob@HDFC 5 from ICICI")["payment"]["payment_id"]
    told, conclusion = explain(cluster, paid)
    story = [
        "client: saved in the outbox: ₹5.00 from alice@ICICI to bob@HDFC",
        "client: sent to the gateway",
        "gateway: asked to pay",
        "gateway: started in epoch 1: ICICI and HDFC asked to vote",
        "gateway: decided: committed",
        "client: heard committed",
    ]
    assert [line for line in told if line in story] == story
    [asked] = [line for line in told if line.startswith("gateway: requested by ")]
    assert re.fullmatch(
        r".* alice with the certificate client/shell, who logged in at \S+Z from (::1|127\.0\.0\.1)", asked
    )
    assert conclusion == "It was paid: all of its banks voted yes, and the gateway decided to commit."


def fail_for_a_frozen_bank(cluster):
    """Pay to a frozen bank until its missing vote declines a payment, and return that payment's id."""
    folder = ClusterFolder(cluster.folder)
    with connect(load_config(folder.config)) as client:
        client.log_in("alice", "alice123")
        for _ in range(10):
            request = PaymentRequest(new_payment_id(), "alice@ICICI", "bob@HDFC", 600, "INR")
            cluster.run("chaos", "pause", "HDFC", "--hold")
            # Unavailable means that the gateway had noticed the frozen bank before the payment began.
            with suppress(Unavailable):
                assert client.pay(request).outcome == "declined"
                return request.payment_id
            cluster.run("chaos", "resume", "HDFC")
    raise AssertionError("no payment failed")


def test_a_payment_that_failed_because_of_a_frozen_bank_says_so(cluster):
    failed = fail_for_a_frozen_bank(cluster)
    cluster.run("chaos", "resume", "HDFC")
    told, conclusion = explain(cluster, failed)
    assert any(line.startswith("HDFC: chaos: paused and held") for line in told)
    assert "HDFC: chaos: paused and held" in conclusion
    assert conclusion.startswith("It was not paid: not all votes arrived before its deadline")


def test_an_unknown_payment_and_an_invalid_id_are_reported(cluster):
    unknown = cluster.run("payment", "explain", "01890a5d-ac96-774b-bcce-b302099a8057", expect=1).stderr
    assert "the gateway, the banks and the outbox have no record of a payment 01890a5d" in unknown
    assert "'nonsense' is not a payment id" in cluster.run("payment", "explain", "nonsense", expect=2).stderr


def test_a_payment_is_not_reported_as_unknown_while_a_node_is_frozen(cluster):
    cluster.run("chaos", "pause", "gateway", "--hold")
    try:
        asked = cluster.run("payment", "explain", "01890a5d-ac96-774b-bcce-b302099a8057", expect=1).stderr
    finally:
        cluster.run("chaos", "resume", "gateway")
    assert "no record of a payment 01890a5d" in asked
    assert "these could not be asked: gateway: it does not answer" in asked
