"""Today's commands restore the backups of each release, and replay its commit log."""

import json

import pytest

from tests.compatibility import RECORDINGS
from tests.compatibility.assertions import (
    assert_closed_loop_continues,
    assert_has_books,
    assert_has_display_names,
    assert_has_treasury,
    assert_passes_audit,
    has_closed_loop,
    only_fields_of,
)
from tests.compatibility.recording import currency_of, pay, read, restore, unpack_recovery_files
from tests.support.http_api import ENDPOINTS, Customer
from tests.support.running_cluster import RunningCluster

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def assert_has_recorded_history(cluster, recording, *, is_whole=True):
    """``is_whole`` is False for a backup that was taken before the last recorded payments."""
    cluster.run("up", "--wait", "60s")
    responses = json.loads(read(recording / "responses.json.gz"))
    assert_has_treasury(cluster, responses.get("treasury"), is_whole=is_whole)
    assert_has_books(cluster, responses.get("books"), is_whole=is_whole)
    with Customer(cluster, "alice") as alice, Customer(cluster, "bob") as bob:
        assert alice.log_in()
        assert bob.log_in()
        payments = "/v1/payments?limit=100"
        if not is_whole:
            count = len(bob.call("GET", payments)["data"])
            responses[payments]["data"] = responses[payments]["data"][-count:]
        for path in (payments, "/v1/balances", ENDPOINTS) if is_whole else (payments,):
            assert only_fields_of(responses[path], bob.call("GET", path)) == responses[path], path
        assert pay(alice, "rent", currency_of(cluster)).headers["Idempotent-Replayed"] == "true"
    users = json.loads(cluster.run("user", "ls", "-o", "json").stdout)["users"]
    assert [user["name"] for user in users if user["passkeys"]] == (["charlie"] if is_whole else [])
    with cluster.client("alice") as client:
        assert_has_display_names(client, is_whole=is_whole)
    if is_whole and has_closed_loop(recording):
        assert_closed_loop_continues(cluster, responses["checkout"]["till"])
    assert_passes_audit(cluster)


@pytest.mark.parametrize("recording", RECORDINGS, ids=lambda path: path.name)
def test_a_backup_restores_the_history_after_all_databases_were_lost(recording, tmp_path):
    with RunningCluster(tmp_path, is_web=True) as cluster:
        restore(recording, cluster, None)
        backup = unpack_recovery_files(recording, cluster)
        for database in tmp_path.glob("state/*.db"):
            database.unlink()
        restored = cluster.report("restore", str(backup), "--yes")
        saved = json.loads((backup / "backup.json").read_text())["content"]["contents"]
        assert restored["decisions"] == saved["decisions"] + restored["step_back"]["endings"]
        assert restored["step_back"]["repairs"]["login"] == ["charlie"], "a passkey replaced the password later"
        assert_has_recorded_history(cluster, recording, is_whole=False)
        warnings = [warning["code"] for warning in cluster.report("backup")["coded_warnings"]]
        assert "previous_backup_unusable" not in warnings
        assert cluster.report("backup", "backups/next")["is_incremental"]


@pytest.mark.parametrize("recording", RECORDINGS, ids=lambda path: path.name)
@pytest.mark.parametrize("lost", ["gateway", "[agHIS]*"], ids=["the gateway", "all nodes"])
def test_a_commit_log_recovers_the_whole_history(recording, lost, tmp_path):
    with RunningCluster(tmp_path, is_web=True) as cluster:
        restore(recording, cluster, None)
        unpack_recovery_files(recording, cluster)
        for database in tmp_path.glob(f"state/{lost}.db"):
            database.unlink()
        inferred = cluster.report("recover", "--yes")["gateway"]
        assert (inferred["committed"], inferred["declined"], inferred["unknown"]) == (0, 0, [])
        assert_has_recorded_history(cluster, recording)
