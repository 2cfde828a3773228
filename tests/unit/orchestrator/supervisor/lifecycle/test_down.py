"""Stopping a cluster, whatever the state of its daemon, and wiping it."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from nodes.common.files import atomic_write
from nodes.common.lock import cluster_lock, file_lock, is_held
from orchestrator.config.paths import ClusterFolder
from orchestrator.supervisor.lifecycle import down
from orchestrator.supervisor.lifecycle.down import stop_cluster, wipe_cluster
from tests.support.processes import is_alive
from tests.support.timing import wait_until

pytestmark = pytest.mark.cluster


@pytest.fixture
def folder(tmp_path):
    return ClusterFolder(tmp_path)


def test_a_node_that_ignores_sigterm_is_killed_and_a_concurrent_stop_succeeds(make_cluster):
    cluster = make_cluster(HDFC=["--ignore-term"])
    cluster.up()
    pids, second = cluster.pids(), []
    assert stop_cluster(cluster.folder, watch=lambda _: second or second.append(stop_cluster(cluster.folder)))
    assert cluster.events("killed") == [("HDFC", "killed", "did not exit in time")]
    assert not any(map(is_alive, pids.values()))
    assert not stop_cluster(cluster.folder)


@pytest.mark.parametrize("has_socket", [True, False])
def test_a_hung_daemon_is_killed_and_its_nodes_exit(make_cluster, monkeypatch, has_socket):
    monkeypatch.setattr(down, "_RESPONSE_TIMEOUT_S", 0.1)
    cluster = make_cluster()
    cluster.up()
    pids = cluster.pids()
    cluster.daemon().suspend()
    if not has_socket:
        cluster.socket.unlink()
    assert stop_cluster(cluster.folder)
    assert not is_held(cluster.folder.supervisor_lock)
    wait_until(lambda: not any(map(is_alive, pids.values())), "the nodes have exited")


def test_a_daemon_that_is_already_exiting_is_not_killed(folder, monkeypatch):
    """Otherwise systemd would restart it."""
    is_waiting = threading.Event()
    monkeypatch.setattr(down, "is_held", lambda path: is_held(path) and not is_waiting.set())
    monkeypatch.setattr(down, "owner_pid", lambda _: pytest.fail("it was about to be killed"))
    with ThreadPoolExecutor() as pool, ExitStack() as exiting_daemon:
        exiting_daemon.enter_context(file_lock(folder.supervisor_lock))
        stopping = pool.submit(stop_cluster, folder)
        assert is_waiting.wait(60)
        exiting_daemon.close()
        assert stopping.result()


def test_a_wipe_keeps_only_the_readmes_and_links_to_another_disk(folder):
    disk = folder.root / "disk"
    disk.mkdir()
    folder.logs.symlink_to(disk)
    for name in (
        "certs/README.md",
        "certs/ca/ca.key",
        "state/.links.json.7.part",
        "logs/HDFC-1.log.2",
        "state/HDFC.db",
    ):
        atomic_write(folder.root / name, b"")
    with cluster_lock(folder.state):
        wipe_cluster(folder)
    left = sorted(str(path.relative_to(folder.root)) for path in folder.root.rglob("*"))
    assert left == ["certs", "certs/README.md", "disk", "logs"]


def test_a_wipe_keeps_and_lists_whatever_else_is_on_the_disks_that_the_cluster_uses(folder):
    (folder.root / "disk").mkdir()
    folder.state.symlink_to("disk")
    own = ["state/gateway.db-wal", "logs/audit.log.17.zst", "commit-log/gateway-1/17.log", "certs/ca/ca.key"]
    others = [
        "certs/shop.pem",
        "logs/dpkg.log",
        "state/backups/1/backup.json",
        "state/gateway.db.bak",
        "state/x.lock",
    ]
    for name in (*own, *others):
        atomic_write(folder.root / name, b"")
    with cluster_lock(folder.state):
        kept = wipe_cluster(folder)
    assert [name for name in (*own, *others) if (folder.root / name).exists()] == others
    assert [path.name for path in kept] == ["shop.pem", "dpkg.log", "backups", "gateway.db.bak", "x.lock"]


def test_a_start_that_waits_for_a_wipe_finds_no_old_files_and_keeps_its_new_ones(folder):
    def start():
        with cluster_lock(folder.state, timeout_s=60):
            old = list(folder.state.glob("*.db"))
            atomic_write(folder.ca_key, b"")
            return old

    with ThreadPoolExecutor() as pool, cluster_lock(folder.state):
        for number in range(1000):
            (folder.state / f"{number}.db").touch()
        starting = pool.submit(start)
        wipe_cluster(folder)
        assert (starting.result(), folder.ca_key.exists()) == ([], True)
