"""The commit log on a second disk keeps every acknowledged payment through a real loss of unsynced writes."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from interbank import ClientError
from orchestrator.config.paths import ClusterFolder
from tests.support.disks import Disk
from tests.support.running_cluster import RunningCluster, with_setting
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(300), pytest.mark.real_processes]


@pytest.fixture
def disk(tmp_path):
    with Disk(tmp_path / "disk") as disk:
        yield disk


@pytest.fixture
def cluster(tmp_path, disk):
    with RunningCluster(tmp_path / "cluster", has_sbi=False) as cluster:
        config = cluster.folder / "cluster.yaml"
        config.write_text(with_setting(config.read_text(), "gateway", f"commit_log: {disk.path}/log"))
        cluster.run("up")
        yield cluster


def pay(client):
    return client.pay("alice@ICICI", "bob@HDFC", "0.01", "INR").transaction_id


def cut_power_and_lose_the_first_disk(cluster, disk):
    disk.cut_power_of(ClusterFolder(cluster.folder))
    for name in ("state", "logs"):
        (cluster.folder / name).rename(cluster.folder.with_name(f"lost-{name}"))


def assert_committed(cluster, payments):
    cluster.run("up")
    with cluster.client("alice") as client:
        assert set(payments) <= {view.transaction_id for view in client.history() if view.outcome == "committed"}
    assert cluster.report("audit")["is_clean"]


@pytest.mark.ci
def test_a_power_cut_under_load_loses_no_acknowledged_payment(cluster, disk):
    acknowledged = []

    def keep_paying():
        with suppress(ClientError):
            while True:
                acknowledged.append(pay(client))

    with ThreadPoolExecutor(4) as pool, cluster.client("alice", retry=False) as client:
        payers = [pool.submit(keep_paying) for _ in range(4)]
        wait_until(lambda: len(acknowledged) >= 100 or payers[0].done(), "payments are flowing")
        cut_power_and_lose_the_first_disk(cluster, disk)
        for payer in payers:
            payer.result()
    assert len(acknowledged) >= 100
    cluster.run("recover", "--yes")
    assert_committed(cluster, acknowledged)


def test_a_full_or_frozen_disk_stops_no_payment_and_the_log_is_durable_once_the_warning_has_gone(cluster, disk):
    acknowledged = []
    with cluster.client("alice") as client:
        for fault, warning in ((disk.full, "commit_log_unwritable"), (disk.frozen, "commit_log_hung")):
            with fault():
                acknowledged += [pay(client) for _ in range(30)]  # More than fits into the segment's last block.
                wait_until(lambda warning=warning: ("gateway", warning) in cluster.warnings(), "the warning")
            wait_until(lambda: not cluster.warnings(), "the log has caught up")
        acknowledged.append(pay(client))
        cut_power_and_lose_the_first_disk(cluster, disk)
    cluster.run("recover", "--yes")
    assert_committed(cluster, acknowledged)
