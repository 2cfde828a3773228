"""When `up` stops waiting, and what it reports then."""

import json
import subprocess
from pathlib import Path
from types import SimpleNamespace

import pytest

import orchestrator.cli.up as up_module
from orchestrator.cli.up import (
    _describe_next,
    _is_settled,
    _show_failures,
    _wait_until_settled,
    bring_up,
)
from orchestrator.config.config import load
from orchestrator.config.folder import ClusterFolder
from orchestrator.supervisor import daemon as supervisor
from orchestrator.supervisor.lock import is_held
from tests.support.watching import wait_until
from tests.unit.orchestrator.cluster_of_fakes import DEADLINE_S
from tests.unit.orchestrator.described import node


def nodes(**states):
    """Describe nodes. READY is a running node that serves."""
    shown = {"READY": {}, "RUNNING": {"is_ready": False}}
    return [node(name, **shown.get(state, {"state": state, "is_ready": False})) for name, state in states.items()]


@pytest.mark.parametrize(
    ("states", "is_settled"),
    [
        ({"gateway": "READY", "HDFC": "READY"}, True),
        ({"gateway": "READY", "HDFC": "STARTING"}, False),
        ({"gateway": "READY", "HDFC": "RUNNING"}, False),
        ({"gateway": "READY", "HDFC": "BACKOFF"}, False),
        ({"gateway": "READY", "HDFC": "FATAL"}, True),
        ({"gateway": "FATAL", "HDFC": "RUNNING"}, True),
        ({"gateway": "FATAL", "HDFC": "STARTING"}, False),
        ({"gateway": "BACKOFF", "HDFC": "RUNNING"}, False),
        ({"gateway": "READY", "HDFC": "ELSEWHERE"}, True),
        ({"gateway": "STOPPED", "HDFC": "STOPPED"}, False),
    ],
)
def test_up_waits_only_for_nodes_that_may_still_become_ready(states, is_settled):
    assert _is_settled(nodes(**states)) is is_settled


def test_a_cluster_that_is_stopped_while_up_joins_it_is_started_again(monkeypatch, tmp_path):
    folder = ClusterFolder(tmp_path)
    folder.config.write_text("banks: {HDFC: {address: localhost:1}}")
    began = iter([False, True])
    monkeypatch.setattr(up_module, "join_or_start", lambda *_, **__: next(began))
    monkeypatch.setattr(up_module, "_wait_until_settled", lambda *_: [])
    assert bring_up(load(folder.config), 1.0) == ([], True)


@pytest.mark.cluster
def test_up_in_the_foreground_waits_for_a_cluster_that_is_still_going_down(make_cluster, run, monkeypatch):
    cluster = make_cluster()
    lock = Path(cluster.plan.lock)
    (cluster.folder / "cluster.yaml").write_text("banks: {HDFC: {address: localhost:1}}")
    monkeypatch.setattr(up_module, "_prepare", lambda _: cluster.plan)
    monkeypatch.setattr(supervisor, "supervise", lambda *_: is_held(lock) and pytest.fail("it has not ended"))
    with subprocess.Popen(cluster.command_ending(1)):
        wait_until(lambda: is_held(lock), "it is going down")
        ended = run("up", "--foreground")
    assert ended.code == 0, ended.said


def test_up_in_the_foreground_shows_events_as_json_if_asked(run, monkeypatch, tmp_path):
    (tmp_path / "cluster.yaml").write_text("banks: {HDFC: {address: localhost:1}}")
    monkeypatch.setattr(up_module, "_prepare", lambda _: SimpleNamespace(launches=[], links=[]))
    event = {"event": "ready", "node": "HDFC"}
    monkeypatch.setattr(supervisor, "supervise", lambda _, show, __: show(event))
    assert json.loads(run("up", "--foreground", "-o", "json").shown) == event


@pytest.mark.cluster
def test_the_next_up_starts_a_node_that_was_given_up(make_cluster, tmp_path):
    trouble = tmp_path / "trouble"
    trouble.touch()
    cluster = make_cluster(HDFC=["--exit", "78", "--exit-if", str(trouble)])
    cluster.start()
    cluster.wait(lambda nodes: nodes["HDFC"]["state"] == "FATAL", "HDFC is given up")
    trouble.unlink()
    gateway, hdfc = (f"{{address: '{launch.address}'}}" for launch in cluster.launches)
    (tmp_path / "cluster.yaml").write_text(f"gateway: {gateway}\nbanks: {{HDFC: {hdfc}}}")
    (tmp_path / "users.json").write_text('{"users": []}')
    nodes, is_new = bring_up(load(tmp_path / "cluster.yaml"), DEADLINE_S)
    assert ([node["is_ready"] for node in nodes], is_new) == ([True, True], False)


@pytest.mark.parametrize(
    ("refused", "hdfc", "is_settled"),
    [
        (["HDFC"], "RUNNING", True),
        (["HDFC"], "STARTING", False),
        (["SBI"], "RUNNING", False),
        ([], "RUNNING", False),
    ],
)
def test_up_does_not_wait_for_a_bank_that_the_gateway_refuses(refused, hdfc, is_settled):
    described = nodes(gateway="READY", HDFC=hdfc)
    described[0]["counters"] = {"diverged_banks": refused}
    assert _is_settled(described) is is_settled


@pytest.mark.parametrize(("hdfc", "code"), [("READY", 0), ("FATAL", 2)])
def test_up_does_not_fail_while_a_bank_elsewhere_is_away(run, monkeypatch, tmp_path, hdfc, code):
    (tmp_path / "cluster.yaml").write_text("banks: {HDFC: {address: localhost:1}}")
    described = nodes(gateway="READY", HDFC=hdfc, SBI="ELSEWHERE")
    described[0] |= {"counters": {"balance_check_error": "SBI is away"}, "started_at": "2026-01-01T00:00:00+00:00"}
    described[1]["last_lines"] = []
    monkeypatch.setattr(up_module, "bring_up", lambda *_: (described, True))
    for warning in ("_warn_of_drift", "_warn_of_demo_passwords"):
        monkeypatch.setattr(up_module, warning, lambda *_: None)
    ended = run("up", "-o", "json")
    assert ended.code == json.loads(ended.shown)["exit_code"] == code


@pytest.mark.parametrize(
    ("home", "called"),
    [(".", "./cluster shell "), ("..", "../cluster shell "), (None, "  cluster shell ")],
    ids=["in the checkout", "below it", "installed"],
)
def test_the_suggested_command_can_be_called_from_the_current_folder(tmp_path, monkeypatch, home, called):
    monkeypatch.chdir(tmp_path)
    if home is None:
        monkeypatch.delenv("CLUSTER_HOME", raising=False)
    else:
        monkeypatch.setenv("CLUSTER_HOME", str((tmp_path / home).resolve()))
    assert called in _describe_next(is_new=True)


def test_a_distant_checkout_is_suggested_by_its_absolute_path(tmp_path, monkeypatch):
    here = tmp_path / "some/folders/down"
    here.mkdir(parents=True)
    monkeypatch.chdir(here)
    monkeypatch.setenv("CLUSTER_HOME", "/srv")
    assert "  /srv/cluster shell " in _describe_next(is_new=True)


def test_the_reason_of_a_failed_start_is_shown_only_once(capsys):
    ended = {"reason": "exit code 78: error: no such key", "last_lines": ["reading", "error: no such key"]}
    _show_failures([node(state="FATAL", is_ready=False, **ended)])
    shown = capsys.readouterr().err
    assert shown == "\nHDFC could not be started: exit code 78: error: no such key\n  reading\n"


def test_an_interrupted_up_says_that_the_cluster_goes_on_starting(tmp_path, monkeypatch, capsys):
    def interrupt(*_, **__):
        raise KeyboardInterrupt

    monkeypatch.setattr(up_module, "wait_for", interrupt)
    with pytest.raises(KeyboardInterrupt):
        _wait_until_settled(ClusterFolder(tmp_path), 1.0)
    assert "is still starting" in capsys.readouterr().err
