"""The supervisor with real processes: fake nodes that behave as badly as they are told to."""

import os
import shutil
import signal
import subprocess
import sys
from dataclasses import asdict, replace
from pathlib import Path

import psutil
import pytest

from orchestrator.output.errors import CommandError
from orchestrator.supervisor.control import ask, follow
from orchestrator.supervisor.lock import is_held
from orchestrator.supervisor.restart_policy import Limits
from tests.support.watching import is_alive, wait_until, words_of
from tests.unit.orchestrator.cluster_of_fakes import DEADLINE_S

pytestmark = pytest.mark.cluster


def test_all_nodes_start_and_stop_and_leave_nothing_behind(make_cluster):
    cluster = make_cluster()
    nodes = cluster.up()
    assert [node["state"] for node in nodes.values()] == ["RUNNING", "RUNNING"]
    assert nodes["gateway"]["counters"] == {"committed": 3, "declined": 1}
    children = psutil.Process(cluster.supervisors[0].pid).children(recursive=True)
    assert len(children) == 3
    cluster.down()
    assert not [child for child in children if child.is_running()]
    assert not cluster.socket.exists()
    assert cluster.events()[-1][1] == "supervisor-ended"


@pytest.mark.parametrize("removed", ["state", "state/control.sock", "state/supervisor.lock"])
def test_a_supervisor_restores_its_deleted_lock_and_socket(make_cluster, removed):
    cluster = make_cluster()
    before = cluster.up()
    path, lock = cluster.folder / removed, Path(cluster.plan.lock)
    shutil.rmtree(path) if path.is_dir() else path.unlink()
    wait_until(lambda: cluster.socket.exists() and is_held(lock), "lock and socket are there again")
    after = cluster.wait(lambda _: True, "it answers")
    assert [node["pid"] for node in after.values()] == [node["pid"] for node in before.values()]
    cluster.down()
    assert not is_held(lock)


def test_nodes_are_added_while_the_others_keep_running(make_cluster):
    cluster = make_cluster(SBI=[], AXIS=[])
    gateway, hdfc, sbi, axis = cluster.launches
    cluster.plan = replace(cluster.plan, launches=(gateway, hdfc))
    before = cluster.up()
    for launch in (gateway, sbi, replace(axis, command=())):
        ask(cluster.socket, {"do": "add", "launch": asdict(launch)})
    after = cluster.wait(lambda nodes: nodes["SBI"]["is_ready"], "SBI serves")
    assert [(node["name"], node["state"]) for node in after.values()] == [
        ("gateway", "RUNNING"),
        ("HDFC", "RUNNING"),
        ("SBI", "RUNNING"),
        ("AXIS", "ELSEWHERE"),
    ]
    assert [after[name]["pid"] for name in before] == [node["pid"] for node in before.values()]
    cluster.wait(lambda nodes: "no answer" in nodes["AXIS"]["reason"], "AXIS was asked")
    cluster.down()


def test_a_node_elsewhere_is_probed_but_never_controlled(make_cluster):
    """The test itself starts its process."""
    cluster = make_cluster(SBI=[])
    *here, sbi = cluster.launches
    cluster.plan = replace(cluster.plan, launches=(*here, replace(sbi, command=())))
    cluster.start()
    nodes = cluster.wait(
        lambda nodes: nodes["HDFC"]["is_ready"] and "no answer" in nodes["SBI"]["reason"], "asked"
    )
    assert (nodes["SBI"]["state"], nodes["SBI"]["pid"]) == ("ELSEWHERE", None)
    read_fd, write_fd = os.pipe()
    outsider = subprocess.Popen(sbi.command_for("its own", read_fd), pass_fds=[read_fd])
    try:
        cluster.wait(lambda nodes: nodes["SBI"]["is_ready"], "SBI serves")
        for do in ("restart", "kill", "pause", "resume"):
            with pytest.raises(
                CommandError, match=f"SBI runs elsewhere, at {sbi.address}: this can only be done there"
            ):
                ask(cluster.socket, {"do": do, "node": "SBI"})
        cluster.down()
        assert outsider.poll() is None
    finally:
        outsider.kill()
        outsider.wait()
        os.close(read_fd)
        os.close(write_fd)
    told = [(event, text) for node, event, text in cluster.events() if node == "SBI"]
    assert told == [("ready", "serving")]


def test_a_node_that_always_ends_is_given_up_and_its_last_lines_are_kept(make_cluster):
    cluster = make_cluster(HDFC=["--exit", "3"])
    cluster.start()
    node = cluster.wait(lambda nodes: nodes["HDFC"]["state"] == "FATAL", "HDFC is given up")["HDFC"]
    assert node["reason"] == "gave up after 5 starts in 10 s: exit code 3: cannot go on"
    assert node["last_lines"] == ["cannot go on"]
    assert len([event for node, event, _ in cluster.events() if (node, event) == ("HDFC", "started")]) == 5


def test_nothing_is_started_while_the_cluster_stops(make_cluster):
    cluster = make_cluster(HDFC=["--ignore-term"], limits=Limits(stop_grace_s=2.0))
    cluster.up()
    stopping = follow(cluster.socket, {"do": "stop"})
    next(stopping)
    with pytest.raises(CommandError, match="the cluster is being taken down"):
        ask(cluster.socket, {"do": "restart", "node": "gateway"})
    assert all(node["pid"] is None for node in list(stopping)[-1]["nodes"])


def test_a_pause_ends_on_time_or_when_its_owner_hangs_up(make_cluster):
    cluster = make_cluster()
    pid = cluster.up()["HDFC"]["pid"]
    assert list(follow(cluster.socket, {"do": "pause", "node": "HDFC", "for_s": 0.1})) == [{"done": True}]
    assert cluster.nodes()["HDFC"]["reason"] != "paused and held by chaos"
    owner = follow(cluster.socket, {"do": "pause", "node": "HDFC", "for_s": 600})
    next(owner)
    assert cluster.nodes()["HDFC"]["reason"] == "paused and held by chaos"
    owner.close()
    cluster.wait(lambda nodes: nodes["HDFC"]["is_ready"] and nodes["HDFC"]["pid"] == pid, "HDFC answers again")
    with pytest.raises(CommandError, match="more than 0"):
        ask(cluster.socket, {"do": "pause", "node": "HDFC", "for_s": 0})


def test_a_pause_cannot_be_ended_by_another_and_ends_with_its_process(make_cluster):
    cluster = make_cluster()
    cluster.up()
    pause = {"do": "pause", "node": "HDFC", "for_s": 600}
    first = follow(cluster.socket, pause)
    next(first)
    with pytest.raises(CommandError, match="HDFC is frozen already"):
        ask(cluster.socket, {**pause, "for_s": 0.1})
    assert cluster.nodes()["HDFC"]["reason"] == "paused and held by chaos"
    ask(cluster.socket, {"do": "kill", "node": "HDFC"})
    assert all(answer == {"done": True} for answer in first), "it ends long before its time"


def test_a_frozen_node_is_restarted_as_hung_unless_it_is_held(make_cluster):
    cluster = make_cluster()
    pid = cluster.up()["HDFC"]["pid"]
    ask(cluster.socket, {"do": "pause", "node": "HDFC", "hold": True})
    # The gateway is frozen later, and not held. By the time it is killed, HDFC has been silent for as long.
    other = cluster.nodes()["gateway"]["pid"]
    ask(cluster.socket, {"do": "pause", "node": "gateway"})
    nodes = cluster.wait(lambda nodes: nodes["gateway"]["pid"] not in (None, other), "the gateway is killed")
    assert nodes["HDFC"]["pid"] == pid
    assert nodes["HDFC"]["reason"] == "paused and held by chaos"
    assert ("gateway", "kill", "hung: no answer for 0.5 s") in cluster.events()
    ask(cluster.socket, {"do": "resume", "node": "HDFC"})
    cluster.wait(lambda nodes: nodes["HDFC"]["is_ready"] and nodes["HDFC"]["pid"] == pid, "HDFC answers again")


@pytest.mark.parametrize("flags", [[], ["--ignore-lifeline"]], ids=["by its lifeline", "by its parent's death"])
def test_no_process_outlives_a_killed_supervisor(make_cluster, flags):
    cluster = make_cluster(HDFC=flags)
    cluster.up()
    children = psutil.Process(cluster.supervisors[0].pid).children(recursive=True)
    cluster.supervisors[0].kill()
    cluster.supervisors[0].wait()
    wait_until(lambda: not any(is_alive(child.pid) for child in children), "all have ended", within_s=2.0)
    cluster.up()


def test_of_many_supervisors_one_owns_the_folder_and_the_others_name_the_owner(make_cluster):
    cluster = make_cluster()
    racing = [cluster.start() for _ in range(8)]
    cluster.wait(lambda nodes: all(node["is_ready"] for node in nodes.values()), "all serve")
    owner = ask(cluster.socket, {"do": "status"})["supervisor"]["pid"]
    losers = [supervisor for supervisor in racing if supervisor.pid != owner]
    assert len(losers) == 7
    for loser in losers:
        assert loser.wait(DEADLINE_S) == 75
        assert f"supervisor.lock is held by process {owner}" in loser.stderr.read().decode()
    started = [event for event in cluster.events() if event[1] == "started"]
    assert len(started) == 2


@pytest.mark.parametrize("end", [signal.SIGKILL, signal.SIGSTOP], ids=["dead", "frozen"])
def test_a_dead_or_frozen_prober_is_replaced_and_no_node_is_taken_for_hung(make_cluster, end):
    cluster = make_cluster()
    nodes = cluster.up()
    supervisor = psutil.Process(cluster.supervisors[0].pid)
    prober = next(child for child in supervisor.children() if "fake_prober.py" in " ".join(words_of(child)))
    prober.send_signal(end)
    wait_until(lambda: any(event == "prober-ended" for _, event, _ in cluster.events()), "its end is noticed")
    # Only the new prober can see that a node killed now is ready again.
    os.kill(nodes["HDFC"]["pid"], signal.SIGKILL)
    old = nodes["HDFC"]["pid"]
    cluster.wait(lambda nodes: nodes["HDFC"]["is_ready"] and nodes["HDFC"]["pid"] != old, "HDFC is back")
    assert cluster.nodes()["gateway"]["pid"] == nodes["gateway"]["pid"]


def test_nodes_that_cannot_be_probed_are_neither_ready_nor_killed(make_cluster):
    cluster = make_cluster()
    program = cluster.folder / "fake_prober.py"
    shutil.copy(cluster.plan.prober[1], program)
    cluster.plan = replace(cluster.plan, prober=(sys.executable, str(program), "0.05"))
    before = cluster.up()
    gone = program.rename(cluster.folder / "gone")
    supervisor = psutil.Process(cluster.supervisors[0].pid)
    next(child for child in supervisor.children() if str(program) in words_of(child)).kill()
    blind = cluster.wait(
        lambda nodes: not any(node["is_ready"] for node in nodes.values()), "its state is unknown"
    )
    assert "its state is unknown: see " in blind["HDFC"]["reason"]
    gone.rename(program)
    after = cluster.wait(lambda nodes: all(node["is_ready"] for node in nodes.values()), "they are asked again")
    assert [node["pid"] for node in after.values()] == [node["pid"] for node in before.values()]


def test_sigterm_stops_everything_in_order(make_cluster):
    cluster = make_cluster()
    nodes = cluster.up()
    cluster.supervisors[0].terminate()
    assert cluster.supervisors[0].wait(DEADLINE_S) == 0
    assert not any(is_alive(node["pid"]) for node in nodes.values())
    stopped = [node for node, event, _ in cluster.events() if event == "stopped"]
    assert stopped == ["gateway", "HDFC"]


def test_a_supervisor_started_by_nohup_outlives_its_terminal(make_cluster):
    cluster = make_cluster()
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        cluster.up()
    finally:
        signal.signal(signal.SIGHUP, before)
    cluster.supervisors[0].send_signal(signal.SIGHUP)
    assert not ask(cluster.socket, {"do": "status"})["supervisor"]["is_stopping"]


def test_a_supervisor_needs_no_thread_to_start_its_helpers(make_cluster):
    cluster = make_cluster()
    cluster.up()
    assert psutil.Process(cluster.supervisors[0].pid).num_threads() == 1


def test_an_invalid_request_is_refused_with_the_reason(make_cluster):
    cluster = make_cluster()
    cluster.up()
    refusals = [
        ({"do": "dance"}, "does not know the request 'dance'"),
        ({"do": "restart", "node": "NOBANK"}, "there is no node 'NOBANK'; known nodes: gateway, HDFC"),
        ({"do": "restart", "node": ["HDFC"]}, "there is no node"),
        ({"do": "kill"}, "there is no node"),
        ({"do": "events", "count": "many"}, "'count' must be a number"),
        ({"do": 7}, "a request is one line of JSON"),
        *(
            ({"do": "add", "launch": launch}, "'launch' must be a node of a plan")
            for launch in ({}, {"name": "SBI"}, None, 7)
        ),
    ]
    for request, refusal in refusals:
        with pytest.raises(CommandError, match=refusal):
            ask(cluster.socket, request)


def test_a_folder_with_a_long_path_works(make_cluster, tmp_path):
    folder = tmp_path / ("long" * 20) / ("path" * 20)
    folder.mkdir(parents=True)
    cluster = make_cluster(folder)
    cluster.up()
    cluster.down()
