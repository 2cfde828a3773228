"""A restart fails if any node that served before, not only the restarted one, does not serve afterwards."""

import pytest
from click.testing import CliRunner

from nodes.common.errors import ConfigError
from orchestrator.cli import restart as module
from tests.unit.orchestrator.described import node


def make_nodes(*, starts=2, **ready):
    return [
        node(name, is_ready=is_ready, starts=starts, reason="" if is_ready else "away", last_lines=[])
        for name, is_ready in ready.items()
    ]


@pytest.mark.parametrize(
    ("after", "exit_code", "said"),
    [
        ({"HDFC": True, "SBI": False}, 0, ""),
        (
            {"HDFC": False, "SBI": False},
            1,
            "Error: served before the restart, but not again within 30 s: HDFC (away)",
        ),
    ],
)
def test_a_restart_fails_if_another_node_no_longer_serves(tmp_path, monkeypatch, after, exit_code, said):
    before = make_nodes(starts=1, gateway=True, HDFC=True, SBI=False)
    monkeypatch.setattr(module, "ask_nodes", lambda _: before)
    monkeypatch.setattr(module, "ask", lambda *_: {})
    monkeypatch.setattr(module, "wait_for", lambda *_, **__: make_nodes(gateway=True, **after))
    monkeypatch.setattr(module, "load", lambda _: None)
    monkeypatch.setattr(module, "read_users", lambda _: ())
    (tmp_path / "cluster.yaml").touch()
    done = CliRunner().invoke(module.restart, ["gateway", "--file", str(tmp_path / "cluster.yaml")])
    assert done.exit_code == exit_code
    assert said in done.output


@pytest.mark.parametrize("words", [["gateway"], ["--rolling"]])
def test_a_gateway_that_could_not_start_again_is_not_stopped(tmp_path, monkeypatch, words):
    monkeypatch.setattr(module, "ask_nodes", lambda _: pytest.fail("the supervisor was asked"))
    (tmp_path / "cluster.yaml").write_text("banks: {HDFC: {address: localhost:1}}")
    (tmp_path / "users.json").write_text('{"users": [,]}')
    done = CliRunner().invoke(module.restart, [*words, "--file", str(tmp_path / "cluster.yaml")])
    assert isinstance(done.exception, ConfigError)
    assert "users.json:1:" in str(done.exception)
