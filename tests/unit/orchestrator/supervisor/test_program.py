"""A supervisor knows which program it was started from, and commands notice when that was replaced."""

import pytest
from click.testing import CliRunner

from orchestrator.cli import up
from orchestrator.cli.restart import restart
from orchestrator.cli.status import status
from orchestrator.config.config import load
from orchestrator.config.folder import ClusterFolder
from orchestrator.config.ports import reserve_port
from orchestrator.supervisor import version_check as program
from orchestrator.supervisor.version_check import REPLACED, fingerprint_program, is_replaced


@pytest.fixture
def cluster(make_cluster):
    cluster = make_cluster()
    cluster.up()
    return cluster


def test_no_node_is_restarted_after_the_program_was_replaced(cluster, tmp_path, monkeypatch):
    assert not is_replaced(cluster.socket)
    (tmp_path / "new.py").write_text("")
    monkeypatch.setattr(program.nodes, "__path__", [str(tmp_path)])
    assert is_replaced(cluster.socket)
    (tmp_path / "cluster.yaml").touch()
    before = cluster.nodes()["HDFC"]["pid"]
    done = CliRunner().invoke(restart, ["HDFC", "--file", str(tmp_path / "cluster.yaml")])
    assert (done.exit_code, REPLACED in done.output) == (1, True)
    assert cluster.nodes()["HDFC"]["pid"] == before
    assert REPLACED in CliRunner().invoke(status, ["--file", str(tmp_path / "cluster.yaml")]).output


def test_up_adds_no_bank_after_the_program_was_replaced(cluster, tmp_path, monkeypatch):
    """The bank would upgrade its file, and then neither version could run all nodes."""
    places = {name: f"{{address: localhost:{reserve_port()}}}" for name in ("gateway", "HDFC", "SBI")}
    (tmp_path / "cluster.yaml").write_text(
        f"gateway: {places['gateway']}\nbanks: {{HDFC: {places['HDFC']}, SBI: {places['SBI']}}}\n"
    )
    (tmp_path / "users.json").write_text('{"users": []}')
    folder = ClusterFolder(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(program.nodes, "__path__", [str(tmp_path)])
        up._refresh(load(folder.config))
        assert cluster.nodes().keys() == {"gateway", "HDFC"}
    up._refresh(load(folder.config))
    assert cluster.nodes().keys() == {"gateway", "HDFC", "SBI"}


def test_the_fingerprint_changes_with_the_source(tmp_path, monkeypatch):
    monkeypatch.setattr(program.nodes, "__path__", [str(tmp_path)])
    before = fingerprint_program()
    (tmp_path / "new.py").write_text("answer = 42\n")
    assert fingerprint_program() != before
