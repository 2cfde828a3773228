"""The audit as an operator runs it: of a running cluster, and of the files that it left, intact and altered."""

import json
from datetime import UTC, datetime, timedelta

import pytest

from tests.support.tampering import alter
from tests.support.watching import wait_until

pytestmark = pytest.mark.cluster


def test_the_audit_passes_until_a_file_is_altered(cluster):
    cluster.shell("alice", "pay bob@HDFC 1000 from ICICI")
    cluster.shell("alice", "pay bob@HDFC 100000 from ICICI", expect=3)
    line = "money OK 38,000.00 INR | 2 decisions, 11 entries | 0 in doubt | all records agree"
    wait_until(lambda: cluster.run("audit").stdout.strip() == line, "every bank has heard")
    report = json.loads(cluster.run("audit", "-o", "json").stdout)
    assert report["is_clean"]
    assert datetime.now(UTC) - datetime.fromisoformat(report["audited_at"]) < timedelta(minutes=1)
    assert report["money"]["INR"] == {"paid_in": 3_800_000, "customers": 3_800_000, "in_transit": 0}
    *positions, moment = cluster.run("settlement").stdout.splitlines()
    assert positions == SETTLEMENT.splitlines()
    assert moment.endswith("Z, 2 decisions")
    wait_until(lambda: "money OK 38,000.00 INR |" in cluster.run("status").stdout, "the gateway has looked")
    assert "is in use by its running node" in cluster.run("audit", "--files", expect=1).stderr

    cluster.run("down")
    assert cluster.run("audit", "--files").stdout.strip() == line
    assert cluster.run("audit", expect=1).stderr.startswith("error: ")
    alter(cluster.folder / "state" / "SBI.db", "UPDATE account SET posted = posted + 500 WHERE name = 'alice'")
    found = cluster.run("audit", "--files", expect=8).stdout.splitlines()
    assert found[0].startswith("double entry: SBI: account alice has posted, held, incoming ")
    assert found[-1].startswith("money FAILED 38,000.00 INR")
    assert found[-1].endswith("FAILED, findings: 3")
    refused = cluster.run("up", "--wait", "20s", expect=None)
    assert refused.returncode
    assert "SBI.db was changed by something other than its node" in refused.stdout + refused.stderr


SETTLEMENT = """\
BANK   WITH HDFC  WITH ICICI  WITH SBI        NET  CURRENCY
HDFC           -   +1,000.00      0.00  +1,000.00  INR
ICICI  -1,000.00           -      0.00  -1,000.00  INR
SBI         0.00        0.00         -       0.00  INR
sum                                          0.00  INR
"""
