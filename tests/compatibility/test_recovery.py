"""Today's commands restore the backups of each release, and replay its commit log."""

import json

import pytest

from orchestrator.recovery.manifest import BackupError, Problem, open_backup
from tests.compatibility import FROM_1_0, RECORDINGS, WRITTEN_BY_1_2
from tests.compatibility.assertions import (
    assert_has_chosen_password,
    assert_has_display_names,
    assert_passes_audit,
    only_fields_of,
)
from tests.compatibility.recording import pay, read, restore, unpack_recovery_files
from tests.support.http_api import Customer
from tests.support.running_cluster import RunningCluster

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def run_on_recording(cluster, recording, *command):
    """Return the report of a restore or a recovery, which must verify the files unless release 1.2 wrote them."""
    if recording not in WRITTEN_BY_1_2:
        return cluster.report(*command)
    assert "--unauthenticated" in cluster.run(*command, expect=1).stderr
    return cluster.report(*command, "--unauthenticated")


def assert_has_recorded_history(cluster, recording, *, is_whole=True):
    """``is_whole`` is False for a backup that was taken before the last recorded payments."""
    cluster.run("up", "--wait", "60s")
    responses = json.loads(read(recording / "responses.json.gz"))
    with Customer(cluster, "alice") as alice, Customer(cluster, "bob") as bob:
        assert alice.log_in()
        assert bob.log_in()
        payments = "/v1/payments?limit=100"
        if not is_whole:
            count = len(bob.call("GET", payments)["data"])
            responses[payments]["data"] = responses[payments]["data"][-count:]
        for path in (payments, "/v1/balances") if is_whole else (payments,):
            assert only_fields_of(responses[path], bob.call("GET", path)) == responses[path], path
        assert pay(alice, "rent").headers["Idempotent-Replayed"] == "true"
    if recording == FROM_1_0:
        assert_has_chosen_password(cluster)
    else:
        users = json.loads(cluster.run("user", "ls", "-o", "json").stdout)["users"]
        assert [user["name"] for user in users if user["passkeys"]] == ["charlie"]
    if recording not in WRITTEN_BY_1_2:
        with cluster.client("alice") as client:
            assert_has_display_names(client, is_whole=is_whole)
    assert_passes_audit(cluster)


@pytest.mark.parametrize("recording", RECORDINGS, ids=lambda path: path.name)
def test_a_backup_restores_the_history_after_all_databases_were_lost(recording, tmp_path):
    with RunningCluster(tmp_path, is_web=True) as cluster:
        restore(recording, cluster, None)
        backup = unpack_recovery_files(recording, cluster)
        for database in tmp_path.glob("state/*.db"):
            database.unlink()
        restored = run_on_recording(cluster, recording, "restore", str(backup), "--yes", "--uncertain-access=keep")
        saved = json.loads((backup / "backup.json").read_text())["content"]["contents"]
        assert (restored["decisions"], restored["entries"]) == (saved["decisions"], saved["entries"])
        assert_has_recorded_history(cluster, recording, is_whole=recording == FROM_1_0)
        warnings = [warning["code"] for warning in cluster.report("backup")["coded_warnings"]]
        assert ("previous_backup_unusable" in warnings) == (recording in WRITTEN_BY_1_2)
        assert cluster.report("backup", "backups/next")["is_incremental"]


def test_an_incremental_backup_of_release_1_2_is_refused(tmp_path):
    manifest = read(FROM_1_0.with_name("1.2") / "recovery/backups/incremental/backup.json.gz")
    (tmp_path / "backup.json").write_bytes(manifest)
    with pytest.raises(BackupError) as raised:
        open_backup(tmp_path, None, unauthenticated=True)
    assert raised.value.problem is Problem.INCREMENTAL


@pytest.mark.parametrize("recording", RECORDINGS, ids=lambda path: path.name)
@pytest.mark.parametrize("lost", ["gateway", "[gHIS]*"], ids=["the gateway", "all nodes"])
def test_a_commit_log_recovers_the_whole_history(recording, lost, tmp_path):
    with RunningCluster(tmp_path, is_web=True) as cluster:
        restore(recording, cluster, None)
        unpack_recovery_files(recording, cluster)
        for database in tmp_path.glob(f"state/{lost}.db"):
            database.unlink()
        command = "recover", "--reason=lost", "--uncertain-access=keep"
        inferred = run_on_recording(cluster, recording, *command)["gateway"]
        assert (inferred["committed"], inferred["declined"], inferred["unknown"]) == (0, 0, [])
        assert_has_recorded_history(cluster, recording)


def test_a_lost_ledger_is_recovered_with_the_accounts_that_release_1_0_opened(tmp_path):
    with RunningCluster(tmp_path, is_web=True) as cluster:
        restore(FROM_1_0, cluster, None)
        (tmp_path / "state/ICICI.db").unlink()
        cluster.run("recover", "--reason", "lost")
        assert_has_recorded_history(cluster, FROM_1_0)
