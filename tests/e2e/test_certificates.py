"""`cluster certs` on a running cluster, mostly under load."""

import json
import re
from datetime import timedelta

import pytest
from click.testing import CliRunner

from interbank import PaymentOrder, Unauthenticated, new_payment_id
from orchestrator.cli.security import certs
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.paths import ClusterFolder
from orchestrator.pki import certificates
from orchestrator.pki.authority import load_authority
from orchestrator.pki.certificates import REVOKED, issue_leaf, list_leaves
from orchestrator.shell.session import connect
from tests.e2e.load import Customers
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


def certificates_of(cluster):
    listed = CliRunner().invoke(certs, ["ls", "-o", "json", "--file", str(cluster.folder / "cluster.yaml")])
    rows = json.loads(listed.stdout)["certificates"]
    return {row["name"]: row for row in rows}


def processes(cluster):
    return {name: (node.pid, node.restarts) for name, node in cluster.nodes().items()}


def all_in_use(rows):
    return not any(row["problem"] for row in rows.values()) and all(
        rows[name]["served_serial"] == rows[name]["serial"] for name in ("gateway", "HDFC", "ICICI", "SBI")
    )


@pytest.mark.ci
def test_certificates_and_then_the_authority_are_replaced_under_load(cluster):
    before, running = certificates_of(cluster), processes(cluster)
    with Customers(cluster.folder) as customers:
        cluster.run("certs", "rotate")
        customers.pay_more(20)
        between = certificates_of(cluster)
        cluster.run("certs", "rotate", "--ca")
        customers.pay_more(20)
    assert not customers.failures
    after = certificates_of(cluster)
    assert all_in_use(between)
    assert all_in_use(after)
    assert between["ca"] == before["ca"]
    assert not {row["serial"] for row in before.values()} & {row["serial"] for row in after.values()}
    assert processes(cluster) == running
    assert {node.certificate["serial"] for node in cluster.nodes().values()} == {
        after[name]["serial"] for name in running
    }


def test_an_old_client_loads_its_new_certificate_after_an_authority_rotation(cluster):
    folder = ClusterFolder(cluster.folder)
    request = PaymentOrder(new_payment_id(), "alice@ICICI", "bob@HDFC", 1, "INR")
    with connect(load_config(folder.config)) as client:
        client.login("alice", "alice123", renew=False)
        cluster.run("certs", "rotate", "--ca")
        assert client.balances("ICICI").balances
        cluster.run("restart", "gateway")
        with pytest.raises(Unauthenticated, match="certificate"):
            client.send(request)
        client.login("alice", "alice123")
        assert client.send(request).outcome == "committed"


def test_a_revoked_bank_stays_locked_out_until_its_certificate_is_rotated(cluster):
    revoked = cluster.run("certs", "revoke", "HDFC")
    assert "`cluster certs rotate HDFC`" in revoked.stderr
    assert certificates_of(cluster)["HDFC"]["problem"] == REVOKED
    wait_until(lambda: ("HDFC", "certificate_revoked") in cluster.warnings(), "HDFC reports the revocation")
    status = cluster.run("status", expect=None)
    assert status.returncode & 2
    assert "revoked" in status.stdout
    cluster.run("down")
    cluster.run("up", "--wait", "1s", expect=None)
    wait_until(lambda: all(cluster.nodes()[name].is_ready for name in ("gateway", "ICICI", "SBI")), "others")
    assert "Paid" in cluster.shell("bob", "pay charlie@SBI 1 from ICICI")
    cluster.run("certs", "rotate", "HDFC")
    wait_until(lambda: cluster.nodes()["HDFC"].is_ready, "HDFC is back")
    assert all_in_use(certificates_of(cluster))


@pytest.mark.ci
def test_a_stolen_gateway_key_can_be_revoked_under_load(cluster):
    with Customers(cluster.folder) as customers:
        cluster.run("certs", "rotate", "gateway", "--revoke")
        customers.pay_more(20)
    assert not customers.failures
    assert all_in_use(certificates_of(cluster))


@pytest.mark.ci
def test_up_renews_an_expired_certificate_and_opens_new_accounts(cluster):
    """A node cannot start with an expired certificate, and is retried until it has a new one."""
    folder = ClusterFolder(cluster.folder)
    config = load_config(folder.config)
    [sbi] = [leaf for leaf in list_leaves(config) if leaf.name == "SBI"]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(certificates, "LEAF_LIFETIME", timedelta(seconds=-1))
        issue_leaf(sbi, load_authority(folder))
    cluster.run("chaos", "kill", "SBI")
    wait_until(lambda: "expired at" in cluster.nodes()["SBI"].reason, "SBI cannot start")
    users = json.loads(config.users.read_text())
    [bob] = [user for user in users["users"] if user["name"] == "bob"]
    bob["accounts"]["SBI"] = "12.00"
    config.users.write_text(json.dumps(users))
    result = cluster.run("up")
    assert "certificates: bank/SBI.crt: expired on" in result.stderr
    assert all_in_use(certificates_of(cluster))
    assert "₹12.00" in cluster.shell("bob", "balance SBI")


@pytest.mark.ci
def test_sessions_survive_a_token_key_rotation_only_during_the_overlap(cluster):
    folder = ClusterFolder(cluster.folder)
    with connect(load_config(folder.config)) as client:
        client.login("alice", "alice123", renew=False)
        for overlap, survives in (("1h", True), ("0s", False)):
            before = cluster.nodes()["gateway"].certificate["token_key"]
            cluster.run("certs", "rotate", "--tokens", "--overlap", overlap)
            assert cluster.nodes()["gateway"].certificate["token_key"] != before
            if survives:
                assert client.balances("ICICI").balances
            else:
                with pytest.raises(Unauthenticated):
                    client.balances("ICICI")


@pytest.mark.ci
def test_an_expiring_certificate_is_shown_and_renewed_while_its_node_runs(cluster):
    folder = ClusterFolder(cluster.folder)
    [hdfc] = [leaf for leaf in list_leaves(load_config(folder.config)) if leaf.name == "HDFC"]
    running = processes(cluster)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(certificates, "LEAF_LIFETIME", timedelta(days=29, minutes=1))
        issue_leaf(hdfc, load_authority(folder))
    wait_until(lambda: "hint: cluster certs rotate" in cluster.run("status").stdout, "a hint in the status")
    assert re.search(r"HDFC +bank .* 29d ", cluster.run("status").stdout)
    assert "certificates: bank/HDFC.crt: expires on" in cluster.run("certs", "renew").stderr
    wait_until(lambda: all_in_use(certificates_of(cluster)), "HDFC presents its new certificate")
    assert (
        cluster.run("certs", "renew").stderr == "certificates: all are usable, and none expires within 30 days\n"
    )
    assert processes(cluster) == running
