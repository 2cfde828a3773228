"""After apt was interrupted, `status` and `doctor` say to repeat it, and never to start the old release."""

import pytest

from nodes.telemetry.warning_codes import WarningCode
from orchestrator.admin.doctor import run_checks
from orchestrator.admin.monitoring.status import describe_nodes, hint
from orchestrator.config.paths import ClusterFolder, init_folder
from tests.support.tools import require_programs


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """Provide a stopped cluster that the package's unit runs."""
    folder = ClusterFolder(tmp_path / "cluster")
    init_folder(folder.root, has_web=False)
    (unit := tmp_path / "payments.service").write_text(
        f"WorkingDirectory={folder.root}\nExecStart=up --foreground\n"
    )
    monkeypatch.setattr("orchestrator.supervisor.unit.PACKAGED_UNIT", unit)
    monkeypatch.setattr("orchestrator.supervisor.unit.read_state", lambda _: "inactive")
    return folder


@pytest.mark.parametrize(
    ("state", "is_unfinished"),
    [("half-installed", True), ("unpacked", True), ("half-configured", True), ("installed", False)],
)
def test_the_advice_follows_the_state_of_the_package(folder, tmp_path, monkeypatch, state, is_unfinished):
    require_programs("dpkg-query")
    (tmp_path / "status").write_text(
        f"Package: interbank\nStatus: install ok {state}\nVersion: 1\nArchitecture: all\n"
    )
    monkeypatch.setenv("DPKG_ADMINDIR", str(tmp_path))
    nodes = describe_nodes(folder)
    assert nodes[0].has_warning(WarningCode.UPGRADE_UNFINISHED) == is_unfinished
    [check] = (check for check in run_checks(folder) if check.check == "nodes")
    for advice in hint(nodes), check.advice:
        assert ("apt install" in advice, "cluster up" in advice) == (is_unfinished, not is_unfinished)
