"""A backup taken under load is consistent, and a cluster continues from it in a new folder."""

import json
import shutil
from pathlib import Path

import pytest

from orchestrator.config.cluster_yaml import load_config
from orchestrator.shell.session import connect
from tests.e2e.load import Customers
from tests.support.running_cluster import RunningCluster
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(300)]

NEW_PASSWORD = "changed before the backup"


def test_a_cluster_continues_in_a_new_folder_from_a_backup_taken_under_load(cluster, tmp_path):
    with connect(load_config(cluster.folder / "cluster.yaml")) as client:
        client.login("dave", "dave123")
        client.change_password("dave123", NEW_PASSWORD)
    with Customers(cluster.folder) as customers:
        cluster.run("backup")
        customers.pay_more(20)
        saved = json.loads(cluster.run("backup", "-o", "json").stdout)
        customers.pay_more(20)
    assert not customers.failures
    assert saved["is_incremental"]
    cluster.run("keys", "save", keys := str(tmp_path / "keys"))
    backup = Path(saved["backup"])
    [log] = cluster.folder.glob("commit-log/gateway/*.log")
    assert json.loads((backup / "backup.json").read_text())["content"]["timeline"] == int(log.stem)
    assert {path.stat().st_mode & 0o777 for path in (backup, *backup.rglob("*"))} == {0o700, 0o600}
    cluster.run("down")  # The restored cluster.yaml has the same ports.

    with RunningCluster(tmp_path / "new") as restored:
        (restored.folder / "cluster.yaml").unlink()
        recover = "recover", "--backup", str(backup), "--keys", keys
        output = restored.run(*recover, "--yes", expect=1).stderr
        assert "--accept-loss" in output, "there is no commit log"
        assert "If you revoked a certificate" in output
        assert restored.report(*recover, "--accept-loss")["decisions"] == saved["decisions"]
        restored.run("up")
        restored.run("shell", "-u", "dave", "-e", "help", password=NEW_PASSWORD)
        restored.shell("alice", "pay bob@HDFC 10 from ICICI")
        report = json.loads(restored.run("audit", "-o", "json").stdout)
        assert (report["findings"], report["decisions"]) == ([], saved["decisions"] + 1)


def test_the_supervisor_takes_a_backup_rehearses_with_it_and_notices_when_it_is_deleted(tmp_path):
    def status():
        return json.loads(cluster.run("status", "-o", "json", expect=None).stdout)

    def warnings():
        return [warning["code"] for warning in status()["coded_warnings"]]

    with RunningCluster(tmp_path / "cluster", has_sbi=False) as cluster:
        with (cluster.folder / "cluster.yaml").open("a") as file:
            file.write(f"\nbackups: {{directory: {tmp_path}/nas, offsite: none}}\n")
        cluster.run("up")
        cluster.run("keys", "save", str(tmp_path / "keys"))
        wait_until(lambda: status()["nodes"][0]["backup_age_s"] is not None, "the first backup exists")
        wait_until((cluster.folder / "state/backup.job.json").exists, "its command has exited")
        assert "backup" in status()["summary"]
        wait_until((cluster.folder / "state/rehearsal.job.json").exists, "the first rehearsal has ended")
        wait_until(lambda: not warnings(), "the saved keys are noticed")
        shutil.rmtree(tmp_path / "nas")
        wait_until(lambda: "backup_missing" in warnings(), "the backup is missed")
        cluster.run("recover", "--rehearse", expect=1)
        cluster.run("up")
        cluster.run("backup")
        wait_until(lambda: warnings() == ["rehearsal_failed"], "only the rehearsal's warning remains")
        cluster.run("recover", "--rehearse")
        wait_until(lambda: not warnings(), "the warning ends")
