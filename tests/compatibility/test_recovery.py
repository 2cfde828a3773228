"""Today's commands restore the backups of each release, and replay its commit log."""

import json

import pytest

from tests.compatibility import RECORDINGS
from tests.compatibility.recording import pay, read, restore, unpack_recovery_files
from tests.compatibility.test_databases import only_fields_of
from tests.e2e.test_webhooks import Customer
from tests.support.running_cluster import RunningCluster

pytestmark = [pytest.mark.cluster, pytest.mark.slow]
WITH_COMMIT_LOG = [recording for recording in RECORDINGS if (recording / "recovery").exists()]


def assert_has_recorded_history(cluster, recording):
    cluster.run("up", "--wait", "60s")
    responses = json.loads(read(recording / "responses.json.gz"))
    with Customer(cluster, "alice") as alice, Customer(cluster, "bob") as bob:
        assert alice.log_in()
        assert bob.log_in()
        for path in "/v1/payments?limit=100", "/v1/balances":
            assert only_fields_of(responses[path], bob.call("GET", path)) == responses[path], path
        assert pay(alice, "rent").headers["Idempotent-Replayed"] == "true"
    if recording in WITH_COMMIT_LOG:  # Passkeys came with the same release.
        users = json.loads(cluster.run("user", "ls", "-o", "json").stdout)["users"]
        assert [user["name"] for user in users if user["passkeys"]] == ["charlie"]
    assert cluster.run("audit").stdout.endswith("all records agree\n")


@pytest.mark.parametrize("recording", RECORDINGS, ids=lambda path: path.name)
def test_a_backup_restores_the_history_after_all_databases_were_lost(recording, tmp_path):
    with RunningCluster(tmp_path, is_web=True) as cluster:
        restore(recording, cluster, None)
        backup = unpack_recovery_files(recording, cluster)
        for database in tmp_path.glob("state/*.db"):
            database.unlink()
        cluster.run("restore", str(backup), *([] if recording in WITH_COMMIT_LOG else ["--uncertain-access=keep"]))
        assert_has_recorded_history(cluster, recording)


@pytest.mark.parametrize("recording", WITH_COMMIT_LOG, ids=lambda path: path.name)
def test_a_commit_log_recovers_the_gateway_exactly(recording, tmp_path):
    with RunningCluster(tmp_path, is_web=True) as cluster:
        restore(recording, cluster, None)
        unpack_recovery_files(recording, cluster)
        (tmp_path / "state/gateway.db").unlink()
        assert "the result is exact" in cluster.run("recover", "gateway", "--reason", "lost").stderr
        assert_has_recorded_history(cluster, recording)
