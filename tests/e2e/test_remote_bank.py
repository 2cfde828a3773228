"""A remote bank. Its host is a folder that has only what `cluster export` wrote."""

import asyncio
import json
import shutil

import pytest

from nodes.audit.remote import download_ledger
from nodes.gateway.banks.readmission import order_rebuild
from nodes.storage import database_at
from orchestrator.config.cluster_yaml import load_config
from orchestrator.ops.admin_client import connect_bank
from orchestrator.ops.status import hint
from tests.support.recovery import open_store
from tests.support.remote_bank import Host, move_sbi_elsewhere
from tests.support.running_cluster import RunningCluster
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.cluster]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with RunningCluster(tmp_path_factory.mktemp("cluster")) as cluster:
        move_sbi_elsewhere(cluster)
        yield cluster


@pytest.fixture(scope="module")
def host(tmp_path_factory):
    host = Host(tmp_path_factory.mktemp("host"))
    yield host
    host.stop()


def serial(cluster, name):
    rows = json.loads(cluster.run("certs", "ls", "-o", "json").stdout)["certificates"]
    return next((row["serial"], row["served_serial"]) for row in rows if row["name"] == name)


def is_ready(cluster):
    return cluster.nodes()["SBI"].is_ready


def test_up_starts_the_other_nodes_and_explains_what_the_banks_host_needs(cluster):
    done = cluster.run("up")
    assert (
        "SBI runs elsewhere: run `cluster export SBI` and copy the exported files to its host, and start it there."
        in done.stderr
    )
    sbi = cluster.nodes()["SBI"]
    assert (sbi.state, sbi.pid) == ("REMOTE", None)
    assert not (cluster.folder / "state" / "SBI.db").exists()
    assert ("gateway", "accounts_pending") in cluster.warnings(expect=2 + 16)
    for command in ("restart SBI", "chaos kill SBI"):
        assert "SBI runs elsewhere" in cluster.run(*command.split(), expect=1).stderr


def test_the_export_is_complete_and_private(cluster, host):
    host.copy(cluster)
    files = [path for path in host.folder.rglob("*") if path.is_file()]
    assert {str(path.relative_to(host.folder)) for path in files} == {
        "start", "certs/ca/ca.crt", "certs/ca/revoked.json", "certs/bank/SBI.crt", "certs/bank/SBI.key",
    }  # fmt: skip
    assert not any(path.stat().st_mode & 0o077 for path in files)
    host.start()
    wait_until(lambda: is_ready(cluster), "SBI is ready")
    cluster.run("status")


def test_the_bank_pays_and_is_audited_after_a_gateway_restart(cluster, host):
    assert "Paid" in cluster.shell("charlie", "pay bob@HDFC 10 from SBI")
    cluster.run("restart", "gateway")
    wait_until(lambda: is_ready(cluster), "SBI is ready")
    assert "Paid" in cluster.shell("bob", "pay charlie@SBI 5 from HDFC")
    assert cluster.report("audit")["is_clean"]


def test_the_bank_gets_a_new_certificate_and_revocations_without_an_export(cluster, host):
    before, _ = serial(cluster, "SBI")
    assert "confirmed by SBI" in cluster.run("certs", "rotate", "SBI", "gateway", "--revoke").stderr
    issued, served = serial(cluster, "SBI")
    assert before != issued == served
    wait_until(lambda: len(cluster.nodes()["SBI"].certificate["revoked"]) == 2, "SBI reports both")
    assert "Paid" in cluster.shell("charlie", "pay bob@HDFC 10 from SBI")


def test_a_ca_rotation_needs_two_exports(cluster, host):
    for problem in ("does not trust", "does not use its new certificate"):
        failed = cluster.run("certs", "rotate", "--ca", "--wait", "2s", expect=1)
        assert f"SBI {problem}" in failed.stderr
        host.copy(cluster)
    done = cluster.run("certs", "rotate", "--ca")
    assert "the old authority is no longer trusted" in done.stderr


def test_the_bank_can_restart_after_a_ca_rotation(cluster, host):
    host.stop()
    host.start()
    wait_until(lambda: is_ready(cluster), "SBI is ready")
    assert "Paid" in cluster.shell("charlie", "pay bob@HDFC 10 from SBI")


def test_the_bank_recovers_on_its_host_and_is_readmitted_from_an_operator_directory(cluster, host, tmp_path):
    cluster.run("export", "operator", str(tmp_path))
    readmit = "recover", "SBI", "--reason", "disk lost", "--file", str(tmp_path / "cluster.yaml")
    host.stop()
    shutil.rmtree(host.folder / "state")
    assert "start --recover" in cluster.run(*readmit, expect=1).stderr
    host.copy(cluster)  # The renewed certificate was on the lost disk.
    host.recover()
    wait_until(lambda: not cluster.nodes()["SBI"].is_responding, "SBI is seen to be down")
    host.start()
    wait_until(lambda: cluster.nodes()["SBI"].is_responding, "SBI responds")
    assert cluster.report(*readmit)["was_readmitted"]


def test_backups_and_audits_work_before_and_after_a_rebuild_that_was_ordered(cluster, host, tmp_path):
    cluster.run("backup")
    cluster.run("down")
    config = load_config(cluster.folder / "cluster.yaml")
    with connect_bank(config, "SBI") as bank:
        asyncio.run(download_ledger(bank, "SBI", database_at(tmp_path / "SBI.db")))
    with open_store(config.folder.database("gateway")) as store:
        for _ in range(2):
            asyncio.run(order_rebuild(store, "SBI", "eve", "host lost"))
    cluster.run("up")
    wait_until(lambda: "start --recover" in str(cluster.nodes()["gateway"].warnings), "the status says what to do")
    assert "cluster" not in hint(list(cluster.nodes().values())), "no command is needed on this host"
    cluster.run("audit", expect=9)
    cluster.run("backup")
    host.stop()
    for path in host.folder.glob("state/SBI.db*"):
        path.unlink()
    host.recover()
    host.start()
    wait_until(lambda: is_ready(cluster), "SBI is readmitted")
    assert not cluster.report("recover", "SBI", "--reason", "once more")["was_readmitted"]
    report = cluster.report("audit")
    assert report["is_clean"]
    assert [found["actor"] for found in report["recoveries"] if found["reason"] == "host lost"] == ["eve"] * 3
    assert "ledger of SBI" not in cluster.run("backup").stderr


def test_a_file_audit_can_include_the_database_copied_from_the_other_host(cluster, host):
    assert "SBI runs elsewhere: it was not stopped." in cluster.run("down").stderr
    host.stop()
    assert "not checked: SBI" in cluster.run("audit", "--files", expect=9).stdout
    database = str(host.folder / "state" / "SBI.db")
    assert cluster.report("audit", "--files", "--bank", "SBI", database)["is_clean"]
