"""`cluster user` and `cluster account` on a running cluster with replicas. docs/accounts.md shows the rest."""

import json
import os
import signal
from hashlib import sha256

import pytest
from click.testing import CliRunner

from orchestrator.cli.users import user
from orchestrator.ops.admin_client import connect_gateway
from tests.support.replicated import ReplicatedCluster

pytestmark = [pytest.mark.slow, pytest.mark.cluster]
PASSWORD = "correct horse battery"


def test_a_new_user_is_usable_at_once_and_a_deposit_survives_a_failover(tmp_path, monkeypatch):
    with ReplicatedCluster(tmp_path, lease_duration="3s") as cluster:
        cluster.run("up")
        # In this process, so that the nodes get no extra time from a command that exits and another that starts.
        add = ["add", "frank", "--account", "hdfc=5", "-o", "json", "-f", str(tmp_path / "cluster.yaml")]
        added = CliRunner().invoke(user, add, input=PASSWORD)
        with connect_gateway(cluster.config) as gateway:
            assert gateway.status().users_digest == sha256(cluster.config.users.read_bytes()).hexdigest()
            assert gateway.list_accounts(user="frank").accounts
        assert json.loads(added.stdout) == {"user": "frank", "change": "added", "notes": []}
        balance = "shell", "-u", "frank", "-e", "balance"
        assert "₹5.00" in cluster.run(*balance, password=PASSWORD).stdout

        deposit = "account", "deposit", "frank@HDFC", "10", "--id", "slip-1", "--reason", "cash", "-o", "json"
        os.kill(cluster.nodes()[cluster.leader("gateway")]["pid"], signal.SIGKILL)
        results = [json.loads(cluster.run(*deposit).stdout) for _ in range(2)]
        assert [(each["outcome"], each["replayed"]) for each in results] == [
            ("committed", False),
            ("committed", True),
        ]
        [listed] = json.loads(cluster.run("account", "ls", "--of", "frank", "-o", "json").stdout)["accounts"]
        assert (listed["account"], listed["status"], listed["posted_minor"]) == ("frank@HDFC", "active", 1500)

        cluster.run("user", "disable", "frank")
        assert "wrong" in cluster.run(*balance, password=PASSWORD, expect=1).stderr

        listed_users = cluster.config.users.read_text()
        cluster.config.users.write_text(json.dumps({"users": json.loads(listed_users)["users"][:-1]}))
        assert "frank@HDFC belongs to" in CliRunner().invoke(user, add, input=PASSWORD).exception.args[0]
        cluster.config.users.write_text(listed_users)

        cluster.config.users.chmod(0o666)  # the gateway refuses such a file
        monkeypatch.setattr("orchestrator.ops.users._APPLY_TIMEOUT_S", 0.5)
        refused = CliRunner().invoke(user, ["disable", "alice", *add[-2:]])
        assert "has not applied it" in str(refused.exception)
