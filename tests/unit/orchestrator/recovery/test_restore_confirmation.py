"""A restore says what it discards, changes nothing without consent, and is not undone by a recovery."""

import shutil

import pytest
from click.testing import CliRunner

from orchestrator.cli.backup import restore
from orchestrator.output.errors import CommandError
from orchestrator.recovery.access import AccessChoice
from orchestrator.recovery.recover import RecoveryOptions, recover_cluster
from tests.support.backups import folder as folder
from tests.support.backups import read_files, restore_backup, save_as
from tests.support.in_process_cluster import OPENING_MINOR, InProcessCluster
from tests.support.recovery import declare_in_file, log_location, logging_commits


@pytest.fixture
def backup(folder):
    """Return a backup that lacks two payments and a decline."""
    declare_in_file(folder.database("gateway"), dict.fromkeys(("alice", "bob"), OPENING_MINOR))
    backup, cluster = save_as(folder, "monday"), InProcessCluster(folder.state)
    with logging_commits(cluster.gateway.store, log_location(folder.root)):
        cluster.pay(), cluster.pay(10**6), cluster.pay(), cluster.stop()
    return backup


@pytest.mark.parametrize(
    ("lost", "payments", "is_complete"),
    [("", 2, True), ("state", 2, True), ("commit-log logs", 2, False), ("state commit-log logs", 0, False)],
)
def test_the_discarded_payments_are_counted_from_the_database_or_the_log(
    folder, backup, lost, payments, is_complete
):
    for name in lost.split():
        shutil.rmtree(folder.root / name)
    assert restore_backup(folder, backup).plan == (payments, is_complete, None, [])


@pytest.mark.parametrize(("is_terminal", "answer"), [(False, "y"), (True, "n"), (True, ""), (True, "y")])
def test_only_a_yes_on_a_terminal_changes_anything(folder, backup, monkeypatch, is_terminal, answer):
    monkeypatch.setattr("click.testing._NamedTextIOWrapper.isatty", lambda _: is_terminal)
    before, is_confirmed = read_files(folder.root), is_terminal and answer == "y"
    done = CliRunner().invoke(restore, [str(backup), f"--file={folder.config}"], input=f"{answer}\n")
    assert all(text in done.stderr for text in ("2 payments", "cluster recover"))
    assert (done.exit_code == 0, read_files(folder.root) != before) == (is_confirmed, is_confirmed)


@pytest.mark.parametrize("has_later_backup", [False, True])
def test_losing_the_databases_right_after_a_restore_does_not_bring_back_what_it_discarded(
    folder, backup, has_later_backup
):
    if has_later_backup:
        save_as(folder, "tuesday", since="monday")
    restore_backup(folder, backup)
    shutil.rmtree(folder.state)
    with pytest.raises(CommandError, match="abandoned"):
        recover_cluster(folder, RecoveryOptions(actor="priya", reason="lost"))
    options = RecoveryOptions(actor="priya", reason="lost", choice=AccessChoice.KEEP)
    assert recover_cluster(folder, options).decisions == 1
