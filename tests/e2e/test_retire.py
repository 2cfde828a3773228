"""A bank leaves a running cluster, and stays retired after a recovery and a restore."""

import shutil

import pytest

import interbank
from tests.support.running_cluster import RunningCluster

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.ci]
RETIRE = "retire", "SBI", "--reason", "merged"
TERMS = interbank.MandateTerms(per_charge_minor=100, per_period_minor=100, period="month")


def assert_works_without_sbi(cluster):
    assert cluster.nodes().keys() == {"gateway", "HDFC", "ICICI"}
    with cluster.client("alice") as alice:
        assert alice.pay("alice@ICICI", "bob@HDFC", "1.00", "INR").outcome == "committed"
        with pytest.raises(interbank.NotFound):
            alice.pay("alice@HDFC", "charlie@SBI", "1.00", "INR")
        assert [mandate.status for mandate in alice.mandates()] == ["revoked"]
    cluster.run(*RETIRE)
    cluster.run("status")
    cluster.run("audit")
    cluster.run("audit", "--checkpoint", "audit.json")


def test_a_bank_leaves_for_good(tmp_path):
    with RunningCluster(tmp_path) as cluster:
        cluster.run("up")
        cluster.run("user", "set", "shop", "--account", "SBI", "--reason", "second account")
        with cluster.client("alice") as alice, cluster.client("shop") as shop:
            subscription = shop.create_payment_request("shop@HDFC", "1.00", "INR", mandate=TERMS)
            assert (
                alice.approve(subscription.url, "alice@SBI", grants_mandate=True, password="alice123").outcome
                == "committed"
            )
            shop.create_payment_request("shop@SBI", "1.00", "INR")
            obstacles = cluster.report(*RETIRE, expect=1)["obstacles"]
            assert [obstacle["code"] for obstacle in obstacles] == ["debts", "balances"]
            cluster.run("settlement", "close", "1")
            cluster.run("settlement", "settle", "1", "--reference", "wire")
            cluster.run("audit", "--checkpoint", "audit.json")
            cluster.run("backup")
            [before] = (path.parent for path in tmp_path.glob("backups/*/backup.json"))
            report = cluster.report(*RETIRE, "--leave-balances")
            assert (report["mandates"], report["payment_requests"]) == (1, 1)
            with pytest.raises(interbank.InvalidArgument):
                shop.create_payment_request("shop@SBI", "1.00", "INR")
        assert "bank/SBI" in (tmp_path / "certs/ca/revoked.json").read_text()
        assert not any("SBI" in user["banks"] for user in cluster.report("user", "ls")["users"])
        config, current = tmp_path / "cluster.yaml", (tmp_path / "cluster.yaml").read_text()
        config.write_text((before / "cluster.yaml").read_text())
        assert "retired_banks" in cluster.run("up", expect=1).stderr
        config.write_text(current)
        assert_works_without_sbi(cluster)
        cluster.run("backup")
        cluster.run("recover", "--rehearse")

        cluster.run("down")
        shutil.rmtree(tmp_path / "state")
        config.write_text((before / "cluster.yaml").read_text())
        refused = cluster.run("recover", "--backup", str(before), "--yes", expect=1)
        assert "retired_banks: [SBI]" in refused.stderr
        config.write_text(current)
        cluster.run("recover", "--backup", str(before), "--yes")
        cluster.run("up")
        assert_works_without_sbi(cluster)

        cluster.run("down")
        cluster.run("restore", str(before), "--yes")
        (tmp_path / "audit.json").unlink()
        cluster.run("audit", "--files")
        cluster.run("up")
        assert_works_without_sbi(cluster)
