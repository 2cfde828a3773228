"""users.json and cluster.yaml under the supervisor: what an edit changes, and what a refused file does not."""

import json
from contextlib import contextmanager, suppress

import pytest

from interbank import Client, Unauthenticated, Unavailable, new_payment_id
from interbank.v1.account_pb2 import ChangeAccountRequest
from nodes.common.files import atomic_write
from nodes.common.waiting import poll
from nodes.common.warning_codes import WarningCode
from orchestrator.admin.client import connect_gateway
from orchestrator.config.cluster_yaml import load_config
from tests.support.running_cluster import RunningCluster
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.cluster]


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


def disabled(path, user):
    return edited(path, f'"name": "{user}",', f'"name": "{user}", "disabled": true,')


def can_log_in(cluster, user):
    client = Client(f"localhost:{cluster.gateway_port}", cluster.folder / "certs", "shell", retry=False)
    with client, suppress(Unauthenticated):
        client.login(user, f"{user}123")
        return True
    return False


def status_of(cluster, user):
    """Poll this, and not a login, whose failures are rate limited."""
    [listed] = json.loads(cluster.run("user", "ls", user, "-o", "json").stdout)["users"]
    return listed["status"]


def test_a_saved_edit_takes_effect_by_itself(cluster):
    assert can_log_in(cluster, "bob")
    with disabled(cluster.folder / "users.json", "bob"):
        wait_until(lambda: status_of(cluster, "bob") == "disabled", "the supervisor's apply")
        assert not can_log_in(cluster, "bob")
    wait_until(lambda: status_of(cluster, "bob") == "enabled", "the supervisor's apply")
    assert can_log_in(cluster, "bob")


def test_a_dry_run_shows_a_change_and_does_not_make_it(cluster):
    # In cluster.yaml, which the supervisor does not apply by itself.
    with edited(cluster.folder / "cluster.yaml", "  HDFC:\n", "  HDFC:\n    net_debit_cap: 5\n"):
        for _ in range(2):
            shown = cluster.run("apply", "--dry-run").stderr
            assert shown == "HDFC: net debit cap changed\nNothing was changed: this is a dry run.\n"
    assert cluster.run("apply").stderr == "Nothing has changed.\n"


def test_an_invalid_file_changes_nothing_shows_in_the_status_and_lets_the_gateway_restart(cluster):
    users = cluster.folder / "users.json"
    invalid = json.loads(users.read_text())
    invalid["users"][0]["disabled"], invalid["users"][1]["role"] = True, "king"
    with edited(users, users.read_text(), json.dumps(invalid)):
        wait_until(lambda: cluster.nodes()["gateway"].has_warning(WarningCode.APPLY_REJECTED), "the refusal")
        assert "users[1].role" in cluster.run("status", expect=16).stdout
        cluster.run("restart", "gateway")
        assert can_log_in(cluster, "alice")
    cluster.run("up")


def assert_up_fails_once_with(cluster, error):
    refused = cluster.run("up", "--wait", "10m", expect=None)  # Waiting cannot help, so it returns early.
    assert refused.returncode
    assert (refused.stdout + refused.stderr).count(error) == 1, refused.stdout + refused.stderr


def test_a_changed_opening_balance_fails_a_start_and_nobody_is_served_until_it_is_corrected(cluster):
    cluster.run("down")
    with edited(cluster.folder / "users.json", "5,000.00", "9,000.00"):
        assert_up_fails_once_with(cluster, "alice@HDFC was opened with 5,000.00 INR, but the file has 9,000.00")
        deposit = {"kind": "TRANSACTION_KIND_DEPOSIT", "account": "bob@HDFC", "amount_minor": 1, "currency": "INR"}
        request = ChangeAccountRequest(payment_id=new_payment_id(), actor="dave", memo="cash", **deposit)
        with connect_gateway(load_config(cluster.folder / "cluster.yaml")) as gateway, pytest.raises(Unavailable):
            gateway.change_account(request)
    cluster.run("up")
    assert "₹5,000.00" in cluster.shell("alice", "balance HDFC")


def test_a_changed_currency_fails_a_start_with_a_remedy_that_works(cluster):
    cluster.run("down")
    with edited(cluster.folder / "cluster.yaml", "\nbanks:", "\ncurrency: EUR\nbanks:"):
        assert_up_fails_once_with(cluster, "change it back and then stop and start the cluster")
    cluster.run("down")
    cluster.run("up")
    assert "₹5,000.00" in cluster.shell("alice", "balance HDFC")


def test_up_refuses_a_changed_opening_balance_while_the_cluster_runs(cluster):
    with edited(cluster.folder / "users.json", "5,000.00", "9,000.00"):
        assert "alice@HDFC was opened with 5,000.00 INR" in cluster.run("up", expect=1).stderr
    cluster.run("up")


def test_a_user_who_was_disabled_while_the_cluster_was_down_cannot_log_in_during_its_start(cluster):
    def first_answer():
        with suppress(Unavailable):
            return "admitted" if can_log_in(cluster, "bob") else "refused"

    cluster.run("down")
    assert "`cluster up`" in cluster.run("user", "disable", "bob").stderr
    with cluster.begin("up") as up:
        assert poll(first_answer) == "refused"
    assert up.returncode == 0
    assert can_log_in(cluster, "alice")
