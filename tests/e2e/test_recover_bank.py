"""`chaos wipe` and `recover BANK` stop only that bank."""

import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from threading import Event

import pytest

from nodes.control.client import send_command
from orchestrator.config.paths import ClusterFolder
from tests.support.cluster_files import set_database
from tests.support.failpoints import held_at
from tests.support.running_cluster import RunningCluster
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(300)]

RECOVER = "recover", "HDFC", "--reason", "disk lost"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with RunningCluster(tmp_path_factory.mktemp("cluster"), is_test=True) as cluster:
        cluster.run("up")
        yield cluster


@contextmanager
def nobody_else_notices(cluster):
    """Require that payments between the other banks succeed throughout, and that HDFC loses nothing."""
    done = Event()

    def pay():
        with cluster.client("alice") as client:
            while not done.wait(0.2):
                assert client.pay("alice@ICICI", "charlie@SBI", "0.01", "INR").outcome == "committed"

    def observe():
        pids = {name: node.pid for name, node in cluster.nodes().items() if name != "HDFC"}
        return pids, cluster.report("account", "ls", "--bank", "HDFC")["accounts"]

    cluster.shell("alice", "pay bob@HDFC 10 from ICICI")
    before = observe()
    with ThreadPoolExecutor() as pool:
        payments = pool.submit(pay)
        try:
            yield
        finally:
            done.set()
    payments.result()
    assert observe() == before
    cluster.shell("alice", "pay bob@HDFC 10 from ICICI")
    assert cluster.report("audit")["is_clean"]


@pytest.mark.ci
def test_a_killed_recovery_is_repeated_from_the_newest_intact_backup(cluster):
    intact, damaged = (Path(cluster.report("backup", f"backups/{name}")["backup"]).name for name in ("old", "new"))
    (cluster.folder / "backups" / damaged / "state/HDFC.db").write_bytes(b"damaged")
    with nobody_else_notices(cluster):
        cluster.run("chaos", "wipe", "HDFC")
        with (
            held_at(
                ClusterFolder(cluster.folder).failpoint_file("HDFC"), "bank.recover.before-swap"
            ) as has_reached,
            cluster.begin(*RECOVER) as command,
        ):
            try:
                wait_until(has_reached, "the rebuild has reached the swap")
                cluster.run("restart", "HDFC", expect=1)
                cluster.run(*RECOVER, expect=1)
            finally:
                command.kill()
        assert cluster.nodes()["HDFC"].state == "STOPPED"
        assert f"backups/{intact}" in cluster.run(*RECOVER).stderr
    assert not list(cluster.folder.glob("state/*.from-backup"))


@pytest.mark.ci
def test_a_failed_rebuild_leaves_the_bank_stopped_so_that_its_database_can_be_moved_away(cluster):
    folder, backup = ClusterFolder(cluster.folder), Path(cluster.report("backup")["backup"])
    with nobody_else_notices(cluster):
        send_command(folder.control_socket, {"do": "halt", "node": "HDFC"})
        wait_until(lambda: cluster.nodes()["HDFC"].state == "STOPPED", "HDFC has stopped")
        shutil.copy(backup / "state/gateway.db", folder.database("HDFC"))
        starts = cluster.nodes()["HDFC"].starts
        cluster.run(*RECOVER, expect=1)
        assert cluster.nodes()["HDFC"].starts == starts
        folder.database("HDFC").unlink()
        cluster.run(*RECOVER)


@pytest.mark.ci
def test_recovering_a_healthy_bank_records_nothing(cluster):
    assert not cluster.report(*RECOVER)["was_readmitted"]


def test_a_bank_moves_to_postgresql_and_is_recovered_there(cluster, postgres):
    target = postgres.create_database()
    with nobody_else_notices(cluster):
        pid = cluster.nodes()["HDFC"].pid
        set_database(cluster.folder, "HDFC", "postgresql://hdfc@localhost:1/typo", target.password_file)
        cluster.run(*RECOVER, expect=1)
        assert cluster.nodes()["HDFC"].pid == pid
        set_database(cluster.folder, "HDFC", target.url, target.password_file)
        trigger = ClusterFolder(cluster.folder).failpoint_file("HDFC")
        with held_at(trigger, "bank.recover.after-swap") as has_reached, cluster.begin(*RECOVER) as command:
            try:
                wait_until(has_reached, "both databases contain the ledger")
            finally:
                command.kill()
        assert not cluster.report(*RECOVER)["was_readmitted"]
    assert "banks.HDFC" not in cluster.run("up").stderr
    with nobody_else_notices(cluster):
        cluster.run("chaos", "wipe", "HDFC")
        assert cluster.report(*RECOVER)["was_readmitted"]
    assert not (cluster.folder / "state/HDFC.db").exists()


@pytest.mark.ci
@pytest.mark.parametrize("arguments", [["gateway"], ["AXIS"], ["HDFC", "--dry-run"], ["HDFC", "--rehearse"]])
def test_bad_arguments_stop_nothing(cluster, arguments):
    pid = cluster.nodes()["HDFC"].pid
    cluster.run("recover", *arguments, "--reason", "typo", expect=2)
    assert cluster.nodes()["HDFC"].pid == pid


def test_only_a_cluster_that_was_started_for_tests_can_be_wiped(tmp_path):
    with RunningCluster(tmp_path, has_sbi=False) as cluster:
        cluster.run("up")
        pid, config = cluster.nodes()["HDFC"].pid, tmp_path / "cluster.yaml"
        config.write_text(config.read_text().replace("# profile: standard", "profile: test"))
        assert "profile: test" in cluster.run("chaos", "wipe", "HDFC", expect=1).stderr
        assert cluster.nodes()["HDFC"].pid == pid
