"""Transactions in doubt in a real cluster are listed, retried, and settled by hand where nothing else can."""

import json

import apsw
import pytest

from tests.support.tampering import alter
from tests.support.watching import wait_until

pytestmark = pytest.mark.cluster

LOST = "01890a5d-ac96-774b-bcce-b302099a8057"
HOLD = f"""
INSERT INTO hold
 VALUES (NULL, x'{LOST.replace("-", "")}', 'alice', 9, 'alice', '@ICICI/INR', 500, 'INR', 1700000000000000);
UPDATE account SET held = held + 500 WHERE name = 'alice';
INSERT INTO account VALUES ('@ICICI/INR', 'INR', 0, 0, 500)
 ON CONFLICT (name) DO UPDATE SET incoming = incoming + 500;
"""
"""A hold of an epoch that the gateway has not begun, as if its records had been restored from an old copy."""


def held(cluster):
    return json.loads(cluster.run("indoubt", "ls", "-o", "json").stdout)["in_doubt"]


def test_an_operator_settles_a_transaction_that_no_record_can_settle(cluster):
    assert cluster.run("indoubt", "ls").stdout == "Nothing is in doubt.\n"
    assert cluster.run("indoubt", "retry", "SBI").stderr == "SBI: asked about 0, answered: 0\n"
    cluster.run("down")
    alter(cluster.folder / "state" / "HDFC.db", HOLD)
    cluster.run("up", expect=None)  # fails if the start took so long that the hold counts as stuck
    [hold] = held(cluster)
    assert (hold["bank"], hold["payment_id"], hold["epoch"]) == ("HDFC", LOST, 9)
    assert hold["gateway"].startswith("the gateway has not reached epoch 9")
    wait_until(lambda: cluster.run("status", expect=None).returncode == 4, "it is in doubt for too long")
    assert "hint: cluster indoubt ls" in cluster.run("status", expect=4).stdout
    assert "which has not begun" in cluster.run("audit", expect=8).stdout

    for _ in range(3):
        assert cluster.run("indoubt", "retry", "HDFC").stderr == "HDFC: asked about 1, answered: 0\n"
    resolve = ["indoubt", "resolve", "HDFC", LOST, "--reason", "restored from backup", "--by", "eve"]
    assert "ICICI has not voted yes" in cluster.run(*resolve, "--commit", expect=1).stderr
    elsewhere = [*resolve[:2], "AXIS", *resolve[3:], "--abort"]
    assert "there is no bank AXIS" in cluster.run(*elsewhere, expect=1).stderr
    assert "is resolved as aborted" in cluster.run(*resolve, "--abort").stderr
    audited = map(json.loads, (cluster.folder / "logs" / "audit.log").read_text().splitlines())
    [line] = [line for line in audited if line["action"] == "resolve"]
    assert line["certificate"].endswith("/operator")
    assert (line["payment_id"], line["commit"], line["actor"]) == (LOST, False, "eve")
    wait_until(lambda: not held(cluster), "HDFC has heard")
    found = cluster.run("audit").stdout
    assert f"resolved by eve as aborted: payment {LOST} of alice, epoch 9: restored from backup" in found
    assert "all records agree" in found
    assert "holds no payment" in cluster.run(*resolve, "--abort", expect=1).stderr

    # A decision of an epoch that has not begun does not keep a gateway from serving, and the payer sees it.
    cluster.run("restart", "gateway")
    assert "failed: aborted by bank" in cluster.shell("alice", f"payment {LOST}")
    cluster.run("down")
    database = apsw.Connection(str(cluster.folder / "state" / "gateway.db"))
    assert database.execute("SELECT said FROM contradiction").fetchall() == [
        ("HDFC holds a transaction of epoch 9",)
    ]
    database.close()
    alter(cluster.folder / "state" / "gateway.db", "UPDATE resolution SET who = 'bob'")
    assert "operator actions after record 0 were altered" in cluster.run("audit", "--files", expect=8).stdout
    refused = cluster.run("up", "--wait", "20s", expect=None)
    assert refused.returncode
    assert "gateway.db was changed by something other than its node" in refused.stdout + refused.stderr
