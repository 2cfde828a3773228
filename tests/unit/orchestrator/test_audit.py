"""`cluster audit --files` keeps nodes from using the files, and needs no room beside them."""

from click.testing import CliRunner

from interbank import Unavailable
from orchestrator.cli.audit import audit
from orchestrator.ops import audit as auditing
from orchestrator.supervisor.lock import is_held


def test_no_node_is_started_while_its_file_is_audited(tmp_path, monkeypatch):
    """It could not open the file, and would be given up."""
    (tmp_path / "cluster.yaml").write_text("banks: {HDFC: {address: 'localhost:1001'}}\n")
    (tmp_path / "state").mkdir()
    seen = []

    def look(folder, *_):
        seen.append(is_held(folder.state / "up.lock"))
        raise LookupError

    monkeypatch.setattr(auditing, "audit_files", look)
    CliRunner().invoke(audit, ["--file", str(tmp_path / "cluster.yaml"), "--files"])
    assert seen == [True]
    assert not is_held(tmp_path / "state" / "up.lock")


def test_the_audit_of_a_stopped_cluster_says_how_to_audit_its_files(tmp_path, monkeypatch):
    (tmp_path / "cluster.yaml").write_text("banks: {HDFC: {address: 'localhost:1001'}}\n")

    def find_nobody(*_):
        raise Unavailable("the gateway is away")

    monkeypatch.setattr(auditing, "audit_running", find_nobody)
    ended = CliRunner().invoke(audit, ["--file", str(tmp_path / "cluster.yaml")])
    [note] = ended.exception.__notes__
    assert "`cluster audit --files`" in note
