"""Starting a supervisor in the background, alone and in a race with others."""

import os
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import psutil
import pytest

from orchestrator.output.errors import CommandError
from orchestrator.supervisor import starting
from orchestrator.supervisor.control import SupervisorNotRunning, SupervisorTimeout, ask
from orchestrator.supervisor.lock import hold, is_held
from orchestrator.supervisor.plan import read_plan, write_plan
from orchestrator.supervisor.starting import all_serve, join_or_start, require_settled, wait_for
from tests.support.watching import wait_until
from tests.unit.orchestrator.cluster_of_fakes import DEADLINE_S

pytestmark = pytest.mark.cluster

UP = """
import sys
from pathlib import Path
from orchestrator.supervisor.plan import read_plan
from orchestrator.supervisor.starting import all_serve, join_or_start, wait_for
plan = read_plan(sys.stdin.buffer.read())
started = join_or_start(Path(plan.socket), lambda: plan, within_s=15)
wait_for(Path(plan.socket), all_serve, within_s=15)
print("started" if started else "joined")
"""


@pytest.fixture
def cluster(make_cluster):
    return make_cluster()


def start(cluster):
    return join_or_start(cluster.socket, lambda: cluster.plan, within_s=DEADLINE_S)


def refuse():
    raise AssertionError("prepared though a supervisor runs")


def test_a_plan_is_read_as_it_was_written(cluster):
    assert read_plan(write_plan(cluster.plan)) == cluster.plan


def test_of_concurrent_starts_one_starts_the_cluster_and_the_others_join(cluster):
    crowd = [
        subprocess.Popen([sys.executable, "-c", UP], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        for _ in range(8)
    ]
    for one in crowd:
        one.stdin.write(write_plan(cluster.plan))
        one.stdin.close()
        one.stdin = None
    said = [one.communicate(timeout=60)[0].strip() for one in crowd]
    assert sorted(said) == [b"joined"] * 7 + [b"started"]
    started = [node for node, event, _ in cluster.events() if event == "started"]
    assert started == ["gateway", "HDFC"]
    assert len([event for _, event, _ in cluster.events() if event == "supervisor-started"]) == 1


def test_a_start_that_waited_for_another_joins_its_cluster(cluster, monkeypatch):
    is_waiting = threading.Event()

    def wait_for_lock(path, **options):
        is_waiting.set()
        return hold(path, **options)

    monkeypatch.setattr(starting, "hold", wait_for_lock)
    with ThreadPoolExecutor() as pool:
        with hold(cluster.socket.with_name("up.lock")):
            joining = pool.submit(join_or_start, cluster.socket, refuse, within_s=DEADLINE_S)
            assert is_waiting.wait(DEADLINE_S)
            starting.start_supervisor(cluster.plan, cluster.folder / "supervisor.stderr", None)
        assert joining.result() is False


def test_a_start_waits_for_a_supervisor_that_is_still_ending(cluster):
    with subprocess.Popen(cluster.command_ending(1)):
        wait_until(lambda: is_held(Path(cluster.plan.lock)), "the lock is held")
        assert start(cluster)


def test_a_port_in_use_stops_the_start_before_any_node_is_started(cluster):
    host, _, port = cluster.launches[1].address.rpartition(":")
    with (
        socket.create_server((host, int(port))),
        pytest.raises(CommandError, match=f"HDFC cannot listen at localhost:{port}: .* by process {os.getpid()}"),
    ):
        start(cluster)
    with pytest.raises(SupervisorNotRunning):
        ask(cluster.socket, {"do": "status"})
    assert not (cluster.folder / "logs" / "gateway.stderr").exists()


def test_the_error_of_a_supervisor_that_ends_at_once_is_shown(cluster):
    cluster.plan = replace(cluster.plan, prober_output="/proc/none", lock="/proc/none/supervisor.lock")
    with pytest.raises(CommandError, match=r"the supervisor exited with code 1: FileNotFoundError: .*/proc/none"):
        start(cluster)


def test_a_supervisor_that_ends_before_it_has_read_its_plan_is_reported(cluster, monkeypatch):
    monkeypatch.setattr(starting, "command_module", lambda *_: ("false",))
    cluster.plan = replace(cluster.plan, settings={"more than a pipe holds": "x" * 1_000_000})
    with pytest.raises(CommandError, match="the supervisor exited with code 1"):
        start(cluster)


def test_nothing_starts_after_ctrl_c(cluster, monkeypatch):
    def interrupt(_):
        wait_until(lambda: is_held(Path(cluster.plan.lock)), "the supervisor has begun")
        raise KeyboardInterrupt

    monkeypatch.setattr(starting, "is_answering", interrupt)
    with pytest.raises(KeyboardInterrupt):
        starting.start_supervisor(cluster.plan, cluster.folder / "supervisor.stderr", None)
    assert not is_held(Path(cluster.plan.lock))


def test_a_frozen_supervisor_is_named(cluster):
    start(cluster)
    owner = psutil.Process(ask(cluster.socket, {"do": "status"})["supervisor"]["pid"])
    owner.suspend()
    with pytest.raises(SupervisorTimeout, match=f"process {owner.pid}"):
        ask(cluster.socket, {"do": "status"}, within_s=0.2)
    owner.resume()


def test_a_node_that_is_not_ready_in_time_is_named_with_its_reason(make_cluster):
    cluster = make_cluster(gateway=["--not-ready", "warming up"])
    start(cluster)
    wait_for(cluster.socket, lambda nodes: nodes[0]["reason"] == "warming up", within_s=DEADLINE_S)
    with pytest.raises(CommandError, match=r"not serving within 0 s: gateway \(warming up\)"):
        require_settled(cluster.socket, all_serve, within_s=0.0)


def test_a_wait_ends_when_the_supervisor_does(cluster):
    start(cluster)
    psutil.Process(ask(cluster.socket, {"do": "status"})["supervisor"]["pid"]).terminate()
    with pytest.raises(SupervisorNotRunning):
        wait_for(cluster.socket, lambda _: False, within_s=DEADLINE_S)
