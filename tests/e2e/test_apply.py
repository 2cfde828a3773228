"""users.json and cluster.yaml under the supervisor: what an edit changes, and what a refused file does not."""

import json
from contextlib import contextmanager, suppress

import pytest

from interbank import Client, Unauthenticated, Unavailable, new_payment_id
from interbank.v1.account_pb2 import ChangeAccountRequest
from nodes.common.files import atomic_write
from nodes.security.demo_passwords import DEMO_HASHES
from nodes.security.passwords import hash_password
from orchestrator.admin.client import connect_gateway
from orchestrator.config.cluster_yaml import load_config
from tests.support.running_cluster import RunningCluster

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with RunningCluster(tmp_path_factory.mktemp("apply"), has_sbi=False) as cluster:
        cluster.run("up")
        yield cluster


@contextmanager
def edited(path, old, new):
    text = path.read_text()
    assert old in text
    atomic_write(path, text.replace(old, new, 1).encode())
    try:
        yield
    finally:
        atomic_write(path, text.encode())


def can_log_in(cluster, user):
    client = Client(f"localhost:{cluster.gateway_port}", cluster.folder / "certs", "shell", retry=False)
    with client, suppress(Unauthenticated):
        client.login(user, f"{user}123")
        return True
    return False


@pytest.mark.ci
def test_the_demo_users_have_display_names(cluster):
    with cluster.client("alice") as alice:
        assert alice.look_up_payee("bob@HDFC").name.startswith("Bob")


@pytest.mark.ci
def test_up_only_reports_an_edited_password_and_apply_writes_it_once_confirmed(cluster):
    with edited(cluster.folder / "users.json", DEMO_HASHES["bob"], hash_password("violet ladder tuesday")):
        reported = cluster.run("up").stderr
        assert (reported.count("`cluster apply`"), "bob123" in reported) == (1, True)
        assert "argon2" not in cluster.run("apply", stdin="", expect=1).stderr
        assert can_log_in(cluster, "bob")
        cluster.run("apply", stdin="y\n")
        assert not can_log_in(cluster, "bob")
    assert "bob123" not in cluster.run("up").stderr
    assert "WARNING: bob" in cluster.run("apply", "--yes").stderr


@pytest.mark.ci
def test_a_dry_run_shows_a_change_and_does_not_make_it(cluster):
    with edited(cluster.folder / "cluster.yaml", "  HDFC:\n", "  HDFC:\n    net_debit_cap: 5\n"):
        for _ in range(2):
            shown = cluster.run("apply", "--dry-run").stderr
            assert shown == "HDFC: net debit cap changed\nNothing was changed: this is a dry run.\n"
    assert cluster.run("apply").stderr == "Nothing has changed.\n"


@pytest.mark.ci
def test_an_invalid_file_changes_nothing_and_lets_the_gateway_restart(cluster):
    users = cluster.folder / "users.json"
    invalid = json.loads(users.read_text())
    invalid["users"][0]["disabled"], invalid["users"][1]["role"] = True, "king"
    with edited(users, users.read_text(), json.dumps(invalid)):
        assert "users[1].role" in cluster.run("apply", "--yes", expect=1).stderr
        cluster.run("restart", "gateway")
        assert can_log_in(cluster, "alice")
    cluster.run("up")


def assert_up_fails_once_with(cluster, error):
    refused = cluster.run("up", "--wait", "10m", expect=None)  # Waiting cannot help, so it returns early.
    assert refused.returncode
    assert (refused.stdout + refused.stderr).count(error) == 1, refused.stdout + refused.stderr


@pytest.mark.ci
def test_a_start_reports_a_changed_opening_balance_and_apply_refuses_it(cluster):
    cluster.run("down")
    with edited(cluster.folder / "users.json", "5,000.00", "9,000.00"):
        assert cluster.run("up").stderr.count("`cluster apply`") == 1
        assert "alice@HDFC was opened with 5,000.00 INR" in cluster.run("apply", "--yes", expect=1).stderr
    assert "₹5,000.00" in cluster.shell("alice", "balance HDFC")


def test_a_changed_currency_fails_a_start_and_nobody_is_served_until_it_is_corrected(cluster):
    cluster.run("down")
    with edited(cluster.folder / "cluster.yaml", "\nbanks:", "\ncurrency: EUR\nbanks:"):
        assert_up_fails_once_with(cluster, "change it back and then stop and start the cluster")
        deposit = {"kind": "TRANSACTION_KIND_DEPOSIT", "account": "bob@HDFC", "amount_minor": 1, "currency": "EUR"}
        request = ChangeAccountRequest(payment_id=new_payment_id(), actor="dave", memo="cash", **deposit)
        with connect_gateway(load_config(cluster.folder / "cluster.yaml")) as gateway, pytest.raises(Unavailable):
            gateway.call(request)
    cluster.run("down")
    cluster.run("up")
    assert "₹5,000.00" in cluster.shell("alice", "balance HDFC")
