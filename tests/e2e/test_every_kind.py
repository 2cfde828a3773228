"""A running cluster with several kinds of transaction is explained, audited, backed up and recovered."""

import json
import re

import pytest

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(300)]

BY_EVE = ("--reason", "at the counter", "--by", "eve")


@pytest.fixture(scope="module")
def lines(cluster):
    """Return the last line of transactions.json for each kind and outcome."""
    cluster.shell("alice", "authorize bob@HDFC 50 from ICICI id order", "authorize bob@HDFC 7 from ICICI id open")
    cluster.shell("bob", "capture order 30 id taken", "refund taken 10", "refund taken 21 id more", expect=None)
    cluster.run("account", "deposit", "alice@SBI", "100", "--id", "cash", *BY_EVE)
    cluster.run("account", "freeze", "alice@SBI", *BY_EVE)
    cluster.run("settlement", "close")
    cluster.run("settlement", "settle", "1", "--reference", "RTGS 7", "--by", "eve")
    written = map(json.loads, (cluster.folder / "logs" / "transactions.json").read_text().splitlines())
    return {line["kind"]: line for line in written if line["outcome"] == "committed"}


def test_the_transaction_log_has_the_fields_of_each_kind(lines):
    assert (lines["capture"]["initiator"], lines["capture"]["released_minor"]) == ("bob", 2000)
    assert lines["refund"]["reference"] == {"payment_id": lines["capture"]["payment_id"], "payer": "bob"}
    assert lines["authorization"]["expires_at"] > lines["authorization"]["decided_at"]
    assert [lines["settlement"][name] for name in ("window", "debtor", "actor")] == [1, "ICICI", "eve"]


def test_every_kind_is_listed_and_explained_with_its_links(cluster, lines):
    assert re.search(r"settlement +ICICI +HDFC +₹20.00 +committed", cluster.run("payment", "ls").stdout)
    capture, refund, settlement = (lines[kind]["payment_id"] for kind in ("capture", "refund", "settlement"))
    expected = {
        "order": [f"captured by {capture}", f"refunded: ₹10.00 by {refund}"],
        "taken": ["original: ", "released: ₹20.00", "requested by bob", "ICICI +posted", "It was paid"],
        "more": ["asked no bank", "It was not paid: the refunds would have exceeded the original"],
        settlement: [
            "ICICI paid HDFC ₹20.00 outside",
            "ordered by eve: RTGS 7",
            "requested by eve",
            "HDFC +posted",
        ],
    }
    for key, patterns in expected.items():
        text = cluster.run("payment", "explain", key).stdout
        assert [each for each in patterns if not re.search(each, text)] == [], text


@pytest.mark.usefixtures("lines")
def test_a_backup_of_the_running_cluster_has_the_windows_and_a_recovery_restores_them(cluster):
    assert cluster.run("audit").stdout.startswith("money OK 38,100.00 INR")
    cluster.run("backup")  # It audits the copy, in which a settlement without its window would be a finding.
    cluster.run("down")
    (cluster.folder / "state" / "gateway.db").unlink()
    assert "restored as settled" in cluster.run("recover", "gateway", *BY_EVE).stderr
    cluster.run("up")
    assert "7.00" in cluster.shell("bob", "capture open")
    assert cluster.run("audit").stdout.endswith("all records agree\n")
