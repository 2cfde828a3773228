"""A bank with payments must stay in cluster.yaml: renamed, its accounts would be opened with money again."""

import pytest
from click.testing import CliRunner

from orchestrator.cli.up import up
from orchestrator.config.config import load
from orchestrator.config.folder import ClusterFolder
from orchestrator.ops.doctor import examine
from orchestrator.output.errors import CommandError
from orchestrator.supervisor.books_gone import require_books
from orchestrator.supervisor.preparing import prepare
from tests.support.in_process_cluster import InProcessCluster


@pytest.fixture
def folder(tmp_path):
    """Return the folder of a stopped cluster in which ICICI has paid HDFC, and SBI has no payments."""
    (tmp_path / "state").mkdir()
    cluster = InProcessCluster(tmp_path / "state")
    for name in cluster.banks:
        cluster.gateway.save_bank(name, "localhost:1")
    cluster.pay(payer_bank="ICICI", payee_bank="HDFC")
    cluster.stop()
    (tmp_path / "users.json").write_text('{"users": []}')
    return ClusterFolder(tmp_path)


def prepare_with(folder, *banks):
    lines = "".join(f"  {name}: {{address: 'localhost:{9000 + at}'}}\n" for at, name in enumerate(banks))
    folder.config.write_text(f"banks:\n{lines}")
    prepare(load(folder.config))


@pytest.mark.parametrize("lost", ["none", "gateway", "ICICI"])
def test_a_bank_that_has_paid_cannot_be_renamed(folder, lost):
    if lost != "none":
        folder.database(lost).unlink()
    with pytest.raises(
        CommandError, match=r"^ICICI has taken part in payments, but is not in .*cluster\.yaml: put it back"
    ) as raised:
        prepare_with(folder, "HDFC", "ICICI2", "SBI")
    assert "\n" not in str(raised.value)
    assert not folder.certs.exists()
    assert not folder.accounts("ICICI2").exists()


def test_a_bank_that_has_never_paid_can_be_removed(folder):
    prepare_with(folder, "HDFC", "ICICI")
    assert folder.accounts("HDFC").exists()


def test_an_unreadable_database_is_left_for_its_node_to_report(folder):
    folder.database("gateway").write_bytes(b"no database" * 1000)
    prepare_with(folder, "HDFC", "ICICI", "SBI")


def test_a_dry_run_and_the_doctor_report_a_removed_bank_that_has_paid(folder):
    with pytest.raises(CommandError, match="ICICI has taken part in payments"):
        prepare_with(folder, "HDFC", "SBI")
    shown = CliRunner().invoke(up, ["--file", str(folder.config), "--dry-run"])
    assert str(shown.exception).startswith("ICICI has taken part in payments, but is not in ")
    told = [
        found
        for found in examine(folder)
        if found.found.startswith("ICICI has taken part in payments, but is not in ")
    ]
    assert [found.verdict for found in told] == ["fail"]


def test_the_doctor_expects_no_database_of_a_bank_elsewhere(folder):
    prepare_with(folder, "HDFC", "ICICI", "SBI")
    folder.database("ICICI").unlink()
    folder.config.write_text(
        folder.config.read_text().replace("'localhost:9001'", "'localhost:9001', runs: elsewhere")
    )
    assert not [found for found in examine(folder) if found.check in ("books", "nodes")]


@pytest.mark.parametrize(("removed", "lost"), [("ICICI", ["ICICI"]), ("SBI", []), ("gateway", ["gateway"])])
def test_the_doctor_reports_a_missing_database_only_if_it_had_payments(folder, removed, lost):
    prepare_with(folder, "HDFC", "ICICI", "SBI")
    folder.database(removed).unlink()
    told = [found for found in examine(folder) if found.check == "books"]
    assert [(found.verdict, found.found) for found in told] == [
        ("fail", f"{folder.database(name)} is missing") for name in lost
    ]


def test_accounts_are_not_opened_again_if_all_books_are_gone(folder):
    prepare_with(folder, "HDFC", "ICICI", "SBI")
    (folder.logs / "transactions.json").write_text('{"sequence": 1}\n')
    folder.state.rename(folder.root / "moved")
    shown = CliRunner().invoke(up, ["--file", str(folder.config)])
    assert str(shown.exception).startswith("there are no books in ")
    assert not folder.state.exists()  # otherwise the old folder would be moved into it
    assert [found.verdict for found in examine(folder) if found.check == "books"] == ["fail"]
    (folder.root / "moved").rename(folder.state)
    require_books(folder)
