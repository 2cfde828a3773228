"""Stopping a cluster, whatever state its supervisor is in."""

import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil
import pytest
from click.testing import CliRunner

import orchestrator.cli.down as down_module
from orchestrator.cli.down import down
from orchestrator.config.files import atomic_write
from orchestrator.supervisor import stopping
from orchestrator.supervisor.control import SupervisorTimeout
from orchestrator.supervisor.lock import is_held
from orchestrator.supervisor.starting import all_serve, is_answering, join_or_start, wait_for
from orchestrator.supervisor.stopping import stop_cluster
from tests.support.watching import is_alive, wait_until
from tests.unit.orchestrator.cluster_of_fakes import DEADLINE_S

pytestmark = pytest.mark.cluster


@pytest.fixture
def cluster(make_cluster):
    return make_cluster(HDFC=["--ignore-term"])


def start(cluster):
    join_or_start(cluster.socket, lambda: cluster.plan, within_s=DEADLINE_S)
    nodes = wait_for(cluster.socket, all_serve, within_s=DEADLINE_S)
    return [node["pid"] for node in nodes]


def test_a_stopped_cluster_has_no_processes_and_a_free_lock(cluster):
    pids = start(cluster)
    states = []
    assert stop_cluster(cluster.socket, watch=lambda nodes: states.append([node["state"] for node in nodes]))
    assert states[-1] == ["STOPPED", "STOPPED"]
    assert not is_held(Path(cluster.plan.lock))
    assert not any(map(is_alive, pids))
    assert not stop_cluster(cluster.socket)


def test_a_frozen_supervisor_is_killed_and_its_nodes_end(cluster):
    pids = start(cluster)
    psutil.Process(psutil.Process(pids[0]).ppid()).suspend()
    assert stop_cluster(cluster.socket)
    wait_until(lambda: not any(map(is_alive, pids)), "the nodes have ended", within_s=2.0)
    start(cluster)


def test_a_supervisor_whose_socket_is_gone_is_still_stopped(cluster):
    pids = start(cluster)
    cluster.socket.unlink()
    assert stop_cluster(cluster.socket)
    wait_until(lambda: not any(map(is_alive, pids)), "the nodes have ended")
    assert not is_held(Path(cluster.plan.lock))


def test_a_silent_supervisor_that_ends_before_it_is_killed_counts_as_stopped(cluster, monkeypatch):
    def be_silent_and_end(*_, **__):
        subprocess.run(cluster.command_ending(0.5), check=True)
        raise SupervisorTimeout(0)

    monkeypatch.setattr(stopping, "follow", be_silent_and_end)
    assert stop_cluster(cluster.socket)


def test_two_concurrent_stops_both_succeed(cluster):
    start(cluster)
    seen = []
    assert stop_cluster(
        cluster.socket, watch=lambda _: seen.append(stop_cluster(cluster.socket)) if not seen else None
    )
    assert seen[0]


def test_a_supervisor_that_is_already_ending_is_not_killed(cluster):
    ending = subprocess.Popen(cluster.command_ending(0.5))
    try:
        wait_until(lambda: is_held(Path(cluster.plan.lock)), "the lock is held")
        assert stop_cluster(cluster.socket)
        assert ending.wait(DEADLINE_S) == 0, "systemd starts again what was killed"
    finally:
        ending.kill()
        ending.wait()


def test_an_interrupted_down_says_that_the_cluster_goes_on_stopping(run, tmp_path, monkeypatch):
    def interrupt(*_, **__):
        raise KeyboardInterrupt

    (tmp_path / "cluster.yaml").write_text("banks: {HDFC: {address: localhost:1001}}")
    monkeypatch.setattr(down_module, "stop_cluster", interrupt)
    assert "is still going down" in run("down").said


def test_a_start_during_a_wipe_finds_no_old_files_and_keeps_its_new_ones(cluster, monkeypatch):
    start(cluster)
    state, key = cluster.folder / "state", cluster.folder / "certs" / "new.key"
    (cluster.folder / "cluster.yaml").write_text("banks: {}")
    for number in range(5000):
        (state / f"{number}.db").touch()
    monkeypatch.chdir(cluster.folder)
    left = []

    def prepare():
        left.extend(state.glob("*.db"))
        atomic_write(key, b"")
        (cluster.folder / "logs").mkdir(exist_ok=True)
        return cluster.plan

    with ThreadPoolExecutor() as pool:
        wiping = pool.submit(CliRunner().invoke, down, ["--wipe", "--yes"])
        wait_until(lambda: not is_answering(cluster.socket), "it is going down")
        assert join_or_start(cluster.socket, prepare, within_s=DEADLINE_S)
        assert wiping.result().exit_code == 0, wiping.result().output
    assert (left, key.exists()) == ([], True)
