"""A backup taken under load is consistent, and a cluster continues from it, in place or in a new folder."""

import json
from pathlib import Path

import pytest

from tests.e2e.load import Customers
from tests.support.running_cluster import RunningCluster

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(300)]


def save(cluster):
    return json.loads(cluster.run("backup", "-o", "json").stdout)


def test_a_backup_taken_under_load_is_complete_and_can_be_restored(cluster):
    with Customers(cluster.folder) as customers:
        saved = save(cluster)
        customers.pay_more(20)
    assert not customers.failures
    backup = Path(saved["backup"])
    assert {path.stat().st_mode & 0o777 for path in (backup, *backup.rglob("*"))} == {0o700, 0o600}

    cluster.run("down")
    restored = cluster.run("restore", str(backup)).stderr
    assert f"{saved['decisions']:,} payments, money OK 38,000.00 INR" in restored
    cluster.run("up")
    cluster.shell("alice", "pay bob@HDFC 10 from ICICI")
    report = json.loads(cluster.run("audit", "-o", "json").stdout)
    assert (report["findings"], report["decisions"]) == ([], saved["decisions"] + 1)


def test_a_backup_of_a_stopped_cluster_can_be_started_in_a_new_folder(cluster, tmp_path):
    cluster.shell("alice", "pay bob@HDFC 10 from ICICI")
    cluster.run("down")
    saved = save(cluster)
    with RunningCluster(tmp_path) as elsewhere:
        output = elsewhere.run("restore", saved["backup"]).stderr
        assert output.startswith("Restored the databases, configuration and certificates from")
        assert "repeat each `cluster certs revoke`" in output
        assert (elsewhere.folder / "cluster.yaml").read_text() == (cluster.folder / "cluster.yaml").read_text()
        elsewhere.run("up")
        assert json.loads(elsewhere.run("audit", "-o", "json").stdout)["decisions"] == saved["decisions"]
        assert "₹10.00" in elsewhere.shell("alice", "history")
