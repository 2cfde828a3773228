"""A remote bank. Its host is a folder that has only what `cluster export` wrote."""

import asyncio
import csv
import json
import shutil
from datetime import UTC, datetime
from pathlib import Path

import pytest

from interbank import ClientError
from nodes.audit.remote import download_ledger
from nodes.gateway.banks.readmission import order_rebuild
from nodes.storage import database_at
from orchestrator.admin.client import connect_bank
from orchestrator.admin.monitoring.status import hint
from orchestrator.config.cluster_yaml import load_config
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


def pay(cluster, payer, payee, amount):
    with cluster.client(payer.partition("@")[0]) as client:
        payment = client.pay(payer, payee, amount, "INR")
    assert payment.outcome == "committed"
    return payment.transaction_id


def history(cluster):
    with cluster.client("charlie") as client:
        return {view.transaction_id for view in client.history()}


def dropped(path):
    rows = csv.DictReader(Path(path).read_text().splitlines())
    return [(row["account"], row["amount"], row["transaction_id"]) for row in rows]


def start_and_rebuild_sbi(cluster, host):
    cluster.run("up")
    assert not is_ready(cluster)
    host.stop()
    host.recover()
    host.start()
    wait_until(lambda: is_ready(cluster), "SBI is readmitted")


def test_up_starts_the_other_nodes_and_explains_what_the_banks_host_needs(cluster):
    done = cluster.run("up")
    assert "docs/how-to/join.md" in done.stderr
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
    wait_until(lambda: not is_ready(cluster), "SBI is seen to be down")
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


@pytest.mark.timeout(300)
def test_one_command_recovers_the_gateways_lost_host_from_a_shipped_log_and_the_bank(cluster, host, tmp_path):
    keys, backup, new = str(tmp_path / "keys"), str(tmp_path / "backup"), tmp_path / "new"
    wait_until(lambda: is_ready(cluster), "SBI is ready")
    cluster.run("keys", "save", keys)
    cluster.run("backup", backup)
    shipped = pay(cluster, "charlie@SBI", "bob@HDFC", "1")
    shutil.copytree(cluster.folder / "commit-log", new / "commit-log")
    shipped_at = datetime.now(UTC)
    lost = pay(cluster, "charlie@SBI", "bob@HDFC", "2")  # SBI's ledger does not record the payee.
    rescued = pay(cluster, "bob@HDFC", "charlie@SBI", "3")
    with cluster.client("charlie") as client:
        cursor = client.events_page("now").cursor
    cluster.run("down")
    shutil.rmtree(cluster.folder)
    cluster.folder = new

    result = cluster.report("recover", "--backup", backup, "--keys", keys, "--accept-loss")
    assert 0 < result["ends_at_us"] < shipped_at.timestamp() * 1e6
    assert result["remote_rebuilds"] == ["SBI"]
    assert dropped(result["dropped_file"]) == [("charlie@SBI", "-2.00", lost)]
    start_and_rebuild_sbi(cluster, host)
    assert history(cluster) & {shipped, lost, rescued} == {shipped, rescued}
    for amount in "45":  # The new history grows beyond the cursor.
        pay(cluster, "charlie@SBI", "bob@HDFC", amount)
    with cluster.client("charlie") as client, pytest.raises(ClientError, match="cursor"):
        client.events_page(cursor)
    assert cluster.report("audit")["is_clean"]


@pytest.mark.timeout(300)
def test_a_step_back_in_time_can_be_undone_until_the_cluster_starts(cluster, host):
    cluster.run("backup")
    kept = pay(cluster, "charlie@SBI", "bob@HDFC", "6")
    go_back = "recover", "--yes", "--to", datetime.now(UTC).isoformat()
    later = pay(cluster, "charlie@SBI", "bob@HDFC", "7")
    cluster.run("down")

    first, undone, second = (cluster.report(*command) for command in (go_back, ("recover", "--yes"), go_back))
    assert first["decisions"] == undone["decisions"] - 1 == second["decisions"]
    assert (undone["dropped_file"], undone["remote_rebuilds"]) == (None, [])
    assert dropped(second["dropped_file"]) == [("charlie@SBI", "-7.00", later), ("bob@HDFC", "7.00", later)]
    start_and_rebuild_sbi(cluster, host)
    newest = pay(cluster, "charlie@SBI", "bob@HDFC", "8")
    assert history(cluster) & {kept, later, newest} == {kept, newest}
    log = cluster.folder / "logs" / "transactions.json"
    wait_until(lambda: newest in log.read_text(), "the payment is in transactions.json")
    assert later not in log.read_text()
    cluster.run("backup")
    assert cluster.report("audit")["is_clean"]


def test_a_file_audit_can_include_the_database_copied_from_the_other_host(cluster, host):
    assert "SBI runs elsewhere: it was not stopped." in cluster.run("down").stderr
    host.stop()
    assert "not checked: SBI" in cluster.run("audit", "--files", expect=9).stdout
    database = str(host.folder / "state" / "SBI.db")
    assert cluster.report("audit", "--files", "--bank", "SBI", database)["is_clean"]
