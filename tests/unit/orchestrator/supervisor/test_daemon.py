"""The daemon with real processes: fake nodes that misbehave on request."""

import os
import shutil
import subprocess
import sys
from dataclasses import asdict, replace

import pytest

from nodes.common.errors import CommandError
from nodes.common.lock import is_held
from nodes.control.client import stream_command
from orchestrator.supervisor.lifecycle.up import join_or_start
from tests.support.fake_cluster import POLICY, TIMEOUT_S
from tests.support.processes import is_alive
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

IMPATIENT = replace(POLICY, hung_after_s=0.5)


def test_sigterm_stops_the_gateway_then_the_banks_and_leaves_nothing_behind(make_cluster, tmp_path):
    long_path = tmp_path / ("long" * 20) / ("path" * 20)  # more than a socket address holds
    long_path.mkdir(parents=True)
    cluster = make_cluster(long_path)
    assert cluster.up()["gateway"].counters == {"committed": 3, "declined": 1}
    if hasattr(os, "pidfd_open"):  # Without it, as in conda-forge's Python, threads wait for the children.
        assert cluster.daemon().num_threads() == 1
    children = cluster.daemon().children(recursive=True)
    cluster.daemon().terminate()
    assert cluster.daemons[0].wait(TIMEOUT_S) == 0
    assert (len(children), any(map(is_alive, children)), cluster.socket.exists()) == (3, False, False)
    assert [node for node, _, _ in cluster.events("stopped")] == ["gateway", "HDFC"]
    assert cluster.events()[-1][1] == "supervisor-stopped"


def test_the_daemon_loads_no_grpc():
    code = "import sys, orchestrator.supervisor.daemon; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    assert not {"grpc", "cryptography", "pydantic", "yaml"} & set(modules)


def test_a_large_cluster_does_not_start_all_its_nodes_at_once(make_cluster):
    cluster = make_cluster(**{f"BANK{number}": [] for number in range(22)})
    assert len(cluster.up()) == 24
    events = [event for _, event, _ in cluster.events()]
    assert events[: events.index("running")].count("started") < 24


def test_nodes_are_added_while_the_others_keep_running(make_cluster):
    cluster = make_cluster(SBI=[], AXIS=None)
    cluster.plan = replace(cluster.plan, nodes=cluster.plan.nodes[:2])
    cluster.up()
    pids = cluster.pids()
    for name in ("gateway", "SBI", "AXIS"):
        cluster.send("add", spec=asdict(cluster.specs[name]))
    nodes = cluster.wait(lambda nodes: nodes["SBI"].is_ready and nodes["AXIS"].reason_code == "no_response")
    assert [node.state for node in nodes.values()] == ["RUNNING", "RUNNING", "RUNNING", "REMOTE"]
    assert pids.items() <= cluster.pids().items()


def test_a_remote_node_is_checked_but_never_controlled(make_cluster):
    cluster = make_cluster(SBI=[])
    *local, sbi = cluster.plan.nodes
    cluster.plan = replace(cluster.plan, nodes=[*local, replace(sbi, command=[])])
    assert cluster.up()["SBI"].pid is None
    with subprocess.Popen(
        [*sbi.command, "--instance", "x", "--lifeline-fd", "0"], stdin=subprocess.PIPE
    ) as remote:
        cluster.wait(lambda nodes: nodes["SBI"].is_ready)
        for request in ("restart", "kill", "pause", "resume"):
            with pytest.raises(CommandError, match=f"SBI runs elsewhere, at {sbi.address}"):
                cluster.send(request, node="SBI")
        cluster.down()
        assert remote.poll() is None
    assert next(event for node, event, _ in cluster.events() if node == "SBI") == "ready"


def test_a_crash_loop_ends_in_fatal_with_the_nodes_own_reason_and_not_its_last_output(make_cluster):
    cluster = make_cluster(HDFC=["--exit", "3"])
    cluster.start()
    node = cluster.wait(lambda nodes: nodes["HDFC"].state == "FATAL")["HDFC"]
    assert node.reason_code == "start_limit_reached"
    assert node.reason.endswith("cannot continue")
    assert (node.starts, node.last_lines) == (5, ["cannot continue", "closing"])


def test_nothing_is_started_during_a_shutdown(make_cluster):
    cluster = make_cluster(HDFC=["--ignore-term"], policy=replace(POLICY, stop_grace_s=TIMEOUT_S))
    cluster.up()
    stopping = stream_command(cluster.socket, {"do": "stop"})
    next(stopping)
    with pytest.raises(CommandError, match="the cluster is shutting down"):
        cluster.send("restart", node="gateway")
    cluster.send("kill", node="HDFC")
    assert all(node["pid"] is None for node in list(stopping)[-1]["nodes"])


def test_a_timed_pause_ends_on_time_or_with_its_client_or_its_process(make_cluster):
    cluster = make_cluster()
    pid = cluster.up()["HDFC"].pid
    pause = {"do": "pause", "node": "HDFC", "for_s": 600}
    assert list(stream_command(cluster.socket, {**pause, "for_s": 0.1})) == [{"done": True}]

    client = stream_command(cluster.socket, pause)
    next(client)
    assert cluster.nodes()["HDFC"].is_paused
    with pytest.raises(CommandError, match="HDFC is already paused"):
        cluster.send(**pause)
    client.close()
    assert cluster.wait(lambda nodes: not nodes["HDFC"].reason)["HDFC"].pid == pid

    client = stream_command(cluster.socket, pause, timeout_s=TIMEOUT_S)
    next(client)
    cluster.send("kill", node="HDFC")
    assert all(response == {"done": True} for response in client)


def test_a_paused_node_is_restarted_as_hung_unless_it_is_held(make_cluster):
    cluster = make_cluster(policy=IMPATIENT)
    cluster.up()
    cluster.send("pause", node="HDFC", hold=True)
    cluster.send("pause", node="gateway")
    pids = cluster.pids()
    # By the time the gateway is killed, HDFC has been unresponsive for at least as long.
    nodes = cluster.wait(lambda nodes: nodes["gateway"].pid not in (None, pids["gateway"]))
    assert (nodes["HDFC"].pid, nodes["HDFC"].is_paused) == (pids["HDFC"], True)
    assert ("gateway", "killed", "hung: no response for 0.5 s") in cluster.events()
    assert "logs/gateway.stderr" in cluster.events("terminated")[0][2]
    assert cluster.send("heal", id="*") == {"healed": ["pause HDFC"]}
    cluster.wait(lambda nodes: nodes["HDFC"].is_ready)


def test_no_process_outlives_a_killed_daemon(make_cluster):
    cluster = make_cluster()
    cluster.up()
    children = cluster.daemon().children(recursive=True)
    cluster.daemon().kill()
    wait_until(lambda: not any(map(is_alive, children)), "all children have exited")
    cluster.up()


def test_a_second_daemon_exits_and_names_the_first(make_cluster):
    cluster = make_cluster()
    cluster.up()
    second = cluster.start()
    assert second.wait(TIMEOUT_S) == 1
    assert f"supervisor.lock is held by process {cluster.daemons[0].pid}" in second.stderr.read().decode()
    assert len(cluster.events("started")) == 2


def test_an_invalid_request_is_rejected_with_the_reason(make_cluster):
    cluster = make_cluster()
    cluster.up()
    for request, message in [
        ({"do": "dance"}, "unknown request 'dance'"),
        ({"do": "restart", "node": "NOBANK"}, "there is no node 'NOBANK'; known nodes: gateway, HDFC"),
        ({"do": "kill"}, "there is no node"),
        ({"do": "inject", "fault": {"source": "*", "target": "*"}, "for_s": 1}, "need a test cluster"),
    ]:
        with pytest.raises(CommandError, match=message):
            cluster.send(**request)


def test_a_deleted_lock_and_socket_are_recreated(make_cluster):
    cluster = make_cluster()
    cluster.up()
    pids, lock = cluster.pids(), cluster.folder.supervisor_lock
    shutil.rmtree(cluster.folder.state)
    wait_until(lambda: len(cluster.events("file-recreated")) == 2, "both are recreated")
    assert (cluster.pids(), is_held(lock)) == (pids, True)
    cluster.down()
    assert not is_held(lock)


def test_the_cluster_stops_when_its_owner_exits(make_cluster):
    cluster, (read_fd, write_fd) = make_cluster(), os.pipe()
    with os.fdopen(read_fd), os.fdopen(write_fd, "w"):
        join_or_start(cluster.folder, lambda: cluster.plan, timeout_s=TIMEOUT_S, lifeline_fd=read_fd)
        nodes = cluster.wait(lambda nodes: all(node.is_ready for node in nodes.values()))
    wait_until(lambda: not is_held(cluster.folder.supervisor_lock), "the daemon has exited")
    assert {node for node, _, _ in cluster.events("stopped")} == nodes.keys()
