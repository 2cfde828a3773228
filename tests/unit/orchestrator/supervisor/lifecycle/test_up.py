"""Starting a cluster, updating one that runs, and restarting its nodes."""

import os
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from unittest.mock import Mock

import pytest

from interbank.names import split_address
from nodes.common.errors import CommandError
from nodes.common.lock import file_lock, is_held
from nodes.control import client as control
from nodes.control.client import SupervisorNotRunning, is_responding, wait_for_nodes
from nodes.control.node_status import Health
from nodes.telemetry.warning_codes import NodeWarning, WarningCode
from orchestrator.config.cluster_yaml import load_config
from orchestrator.pki.authority import stage_next, trust_next
from orchestrator.supervisor import fingerprint
from orchestrator.supervisor.fingerprint import PROGRAM_CHANGED
from orchestrator.supervisor.lifecycle import up
from orchestrator.supervisor.lifecycle.planner import make_plan
from orchestrator.supervisor.lifecycle.up import (
    bring_up,
    is_settled,
    join_or_start,
    prepare,
    refresh,
    restart_nodes,
)
from tests.support.described import node
from tests.support.fake_cluster import TIMEOUT_S
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


@pytest.fixture
def cluster(make_cluster):
    cluster = make_cluster()
    cluster.write_config()
    return cluster


@pytest.fixture
def config(cluster):
    return load_config(cluster.folder.config)


def start(cluster):
    return join_or_start(cluster.folder, lambda: cluster.plan, timeout_s=TIMEOUT_S)


@pytest.mark.parametrize(
    ("gateway", "hdfc", "diverged", "expected"),
    [
        ("READY", "READY", [], True),
        ("READY", "STARTING", [], False),
        ("READY", "RUNNING", [], False),
        ("READY", "BACKOFF", [], False),
        ("READY", "FATAL", [], True),
        ("READY", "REMOTE", [], True),
        ("FATAL", "RUNNING", [], True),
        ("FATAL", "STARTING", [], False),
        ("BACKOFF", "RUNNING", [], False),
        ("STOPPED", "STOPPED", [], False),
        ("READY", "RUNNING", ["HDFC"], True),
        ("READY", "STARTING", ["HDFC"], False),
        ("READY", "RUNNING", ["SBI"], False),
    ],
)
def test_up_waits_only_for_nodes_that_may_still_become_ready(gateway, hdfc, diverged, expected):
    def status(name, state, **fields):
        return node(name, state=state.replace("READY", "RUNNING"), is_ready=state == "READY", **fields)

    nodes = [status("gateway", gateway, counters={"diverged_banks": diverged}), status("HDFC", hdfc)]
    assert is_settled(nodes) is expected


def test_new_certificates_are_reported_together_and_replaced_ones_by_name(config):
    first, second = [], []
    prepare(config, first.append)
    config.folder.certificate("HDFC").unlink()
    prepare(config, second.append)
    assert sum(line.startswith("certificates") for line in first) == 1
    assert second == ["certificates: bank/HDFC.crt: missing; replaced"]


def test_a_bank_that_is_added_during_a_ca_rotation_gets_a_certificate(cluster, config):
    prepare(config)
    stage_next(config)
    trust_next(config.folder)
    cluster.write_config("AXIS")
    assert ("AXIS", "certificates: bank/AXIS.crt: missing; replaced") in refresh(load_config(config.folder.config))


def test_refresh_replaces_the_token_key_but_never_the_ca(config):
    folder = config.folder
    prepare(config)
    folder.token_key.unlink()
    folder.ca_certificate.unlink()
    assert [name for name, _ in refresh(config)] == ["gateway", "ca"]
    assert (folder.token_key.exists(), folder.ca_certificate.exists()) == (True, False)


def test_of_concurrent_starts_one_starts_the_daemon_and_the_others_join(cluster):
    with ThreadPoolExecutor(8) as pool:
        assert sorted(pool.map(start, [cluster] * 8)) == [False] * 7 + [True]
    assert len(cluster.events("supervisor-started")) == 1


def test_a_start_waits_for_a_daemon_that_is_still_exiting(cluster, monkeypatch):
    is_waiting = threading.Event()
    monkeypatch.setattr(up, "is_held", lambda path: is_held(path) and not is_waiting.set())
    with ThreadPoolExecutor() as pool, ExitStack() as exiting_daemon:
        exiting_daemon.enter_context(file_lock(cluster.folder.supervisor_lock))
        starting = pool.submit(start, cluster)
        assert is_waiting.wait(TIMEOUT_S)
        exiting_daemon.close()
        assert starting.result()


def test_a_port_in_use_is_reported_before_anything_is_started(cluster, monkeypatch):
    monkeypatch.setattr(up, "_PORT_RELEASE_TIMEOUT_S", 0.0)
    address = cluster.specs["HDFC"].address
    with (
        socket.create_server(split_address(address)),
        pytest.raises(CommandError, match=f"HDFC cannot listen at {address}: .* by process {os.getpid()}"),
    ):
        start(cluster)
    assert not cluster.folder.logs.exists()


def test_the_error_of_a_daemon_that_exits_before_reading_its_plan_is_shown(cluster, monkeypatch):
    monkeypatch.setattr(up, "module_command", lambda *_: ["sh", "-c", "echo out of memory; exit 1"])
    cluster.plan = replace(cluster.plan, settings={"more than a pipe holds": "x" * 1_000_000})
    with pytest.raises(CommandError, match="the supervisor exited with code 1: out of memory"):
        start(cluster)


def test_ctrl_c_during_the_start_of_the_daemon_leaves_nothing_running(cluster, monkeypatch):
    def interrupt(name):
        if name == "up.supervisor.after-plan":
            wait_until(lambda: is_responding(cluster.socket), "the daemon responds")
            raise KeyboardInterrupt

    monkeypatch.setattr(up, "failpoint", interrupt)
    with pytest.raises(KeyboardInterrupt):
        start(cluster)
    assert not is_held(cluster.folder.supervisor_lock)


def test_a_wait_ends_when_the_daemon_exits(cluster):
    cluster.up()
    with pytest.raises(SupervisorNotRunning):
        wait_for_nodes(
            cluster.socket, lambda _: False, timeout_s=TIMEOUT_S, watch=lambda _: cluster.daemons[0].kill()
        )


def test_a_fatal_node_fails_a_restart_with_its_output_and_the_next_up_starts_it(make_cluster, tmp_path, capsys):
    broken = tmp_path / "broken"
    cluster = make_cluster(HDFC=["--exit", "78", "--exit-if", str(broken)])
    cluster.write_config()
    config = load_config(cluster.folder.config)
    prepare(config)
    cluster.up()
    broken.touch()
    with pytest.raises(CommandError, match=r"HDFC.*FATAL.*cannot continue"):
        list(restart_nodes(cluster.folder, "HDFC", TIMEOUT_S))
    assert capsys.readouterr().err.endswith("  closing\n")
    broken.unlink()
    nodes, is_new = bring_up(config, TIMEOUT_S)
    assert ([each.is_ready for each in nodes], is_new) == ([True, True], False)


@pytest.mark.parametrize(
    ("edit", "is_applied"),
    [
        ("", True),
        ("gateway: {address: localhost:1003}", False),
        ("no_such_key: 1", False),
        ("envoy: {listen: 0.0.0.0}\ndemo: true", False),
        ("envoy: {listen: 0.0.0.0}", True),
    ],
)
def test_a_restarted_console_learns_of_a_new_bank_unless_the_file_would_break_it(
    tmp_path, monkeypatch, edit, is_applied
):
    path, text = tmp_path / "cluster.yaml", "console: {}\nbanks:\n  HDFC: {address: localhost:1001}\n"
    path.write_text(text)
    plan, sent = make_plan(load_config(path)), Mock(side_effect=SupervisorNotRunning)
    running = [Health().describe(spec, "RUNNING") for spec in plan.nodes]
    monkeypatch.setattr("orchestrator.supervisor.lifecycle.up.fetch_nodes", lambda _: running)
    monkeypatch.setattr("orchestrator.supervisor.lifecycle.up.send_command", sent)
    path.write_text(text + "  AXIS: {address: localhost:1002}\n" + edit)
    with pytest.raises(SupervisorNotRunning):
        next(restart_nodes(plan.folder, "console", TIMEOUT_S))
    spec = sent.call_args.args[1]["spec"]
    assert "AXIS" in spec["command"] if is_applied else spec is None


def test_a_rolling_restart_takes_the_local_banks_first(make_cluster):
    cluster = make_cluster(SBI=None)
    cluster.write_config()
    before = cluster.up()
    restarted = list(restart_nodes(cluster.folder, None, TIMEOUT_S))
    assert [each.name for each in restarted] == ["HDFC", "gateway"]
    assert all(each.is_ready and each.pid != before[each.name].pid for each in restarted)


def test_a_restart_fails_if_another_node_is_no_longer_ready(make_cluster, tmp_path, monkeypatch):
    cluster = make_cluster(HDFC=["--not-ready-if", str(tmp_path / "disconnected")])
    cluster.write_config()
    cluster.up()
    restart = restart_nodes(cluster.folder, "gateway", TIMEOUT_S)
    next(restart)
    (tmp_path / "disconnected").touch()
    cluster.wait(lambda nodes: nodes["HDFC"].reason == "warming up")
    monkeypatch.setattr(control, "wait_for_nodes", lambda path, *_, **__: control.fetch_nodes(path))
    with pytest.raises(CommandError, match=r"still not serving after 60 s: HDFC \(warming up\)"):
        next(restart)


def test_the_gateway_is_restarted_although_users_json_is_invalid(make_cluster):
    cluster = make_cluster()
    cluster.write_config()
    cluster.up()
    (cluster.folder.root / "users.json").write_text('{"users": [,]}')
    assert next(restart_nodes(cluster.folder, "gateway", TIMEOUT_S)).is_ready


def test_no_node_is_restarted_or_added_after_the_program_has_changed(cluster, tmp_path, monkeypatch):
    cluster.up()
    pids = cluster.pids()
    cluster.write_config("SBI")
    assert not fingerprint.has_program_changed(cluster.socket)
    (tmp_path / "new.py").write_text("answer = 42\n")
    monkeypatch.setattr(fingerprint.nodes_package, "__path__", [*fingerprint.nodes_package.__path__])
    fingerprint.nodes_package.__path__.insert(0, str(tmp_path))
    with pytest.raises(CommandError, match=PROGRAM_CHANGED):
        next(restart_nodes(cluster.folder, "HDFC", TIMEOUT_S))
    bring_up(load_config(cluster.folder.config), TIMEOUT_S)
    assert cluster.pids() == pids


@pytest.mark.parametrize(
    ("role", "decisive"), [("api", {"certificate_revoked"}), ("gateway", {"apply_rejected"}), ("bank", set())]
)
def test_up_stops_waiting_only_for_a_warning_that_keeps_a_process_from_becoming_ready(role, decisive):
    def is_settled(code):
        return up.is_settled([node(role, role=role, is_ready=False, warnings=[NodeWarning(code, "any text")])])

    assert set(filter(is_settled, WarningCode)) == decisive
