"""A cluster that has a systemd unit starts in no other way."""

import json

import pytest

from orchestrator.supervisor import unit
from orchestrator.supervisor.lifecycle import up


@pytest.fixture
def installed(run, tmp_path, monkeypatch):
    assert run("init", "--free-ports", "--no-web").code == 0
    (tmp_path / "link").symlink_to(tmp_path)
    (tmp_path / "payments.service").write_text(f"WorkingDirectory={tmp_path}/link\nExecStart=up --foreground\n")
    monkeypatch.setattr(unit, "PACKAGED_UNIT", tmp_path / "payments.service")
    monkeypatch.setattr(unit, "read_state", lambda _: "inactive")
    monkeypatch.delenv("INVOCATION_ID", raising=False)
    for name in ("_start_daemon", "supervise"):
        monkeypatch.setattr(up, name, lambda *_: pytest.fail("a supervisor was started"))


pytestmark = pytest.mark.usefixtures("installed")


def test_up_without_root_releases_the_hold_and_names_the_service(run, tmp_path):
    (tmp_path / "state").mkdir()
    (tmp_path / "state/recovered").touch()
    result = run("up")
    assert (result.code, "systemctl start payments" in result.stderr) == (1, True)
    assert not (tmp_path / "state/recovered").exists()


def test_only_systemd_may_run_it_in_the_foreground(run):
    assert run("up", "--foreground").code == 1


def test_up_asks_root_only_for_a_valid_cluster_and_fails_with_the_service(run, tmp_path, monkeypatch):
    requests = []
    monkeypatch.setattr(unit, "root", object())
    monkeypatch.setattr(unit, "ask", requests.append)
    assert (run("up").code, requests) == (1, ["start"])
    (tmp_path / "cluster.yaml").write_text("nonsense: 1")
    assert (run("up").code, run("restart").code, requests) == (1, 1, ["start"])


def test_doctor_fails_for_a_stopped_cluster_only_if_it_has_a_unit(run, tmp_path):
    checks = json.loads(run("doctor", "-o", "json").stdout)["checks"]
    assert [check["check"] for check in checks if check["status"] == "fail"] == ["nodes"]
    (tmp_path / "payments.service").write_text(f"WorkingDirectory={tmp_path}\nExecStart=cluster backup\n")
    assert run("doctor").code == 0
