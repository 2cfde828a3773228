"""A new machine gets the settings that were in force, and refuses a release that is older than the cluster's."""

import shutil

import pytest

from nodes.common.errors import CommandError
from nodes.recovery.manifest import find_backups
from orchestrator.admin.registry.settings import note_applied
from orchestrator.backup.configuration import fill_directory
from orchestrator.backup.keys import find_keys
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.paths import ClusterFolder
from orchestrator.install.lost_machine import preview
from tests.support.backups import back_up, flip_a_byte, saved_keys
from tests.support.backups import folder as folder
from tests.support.repositories import configure, live, recover, send
from tests.support.repositories import quick_repositories as quick_repositories
from tests.support.repositories import segmented as segmented

LIMIT = "default_limits: {per_payment: '5'}\n"


@pytest.fixture
def new(tmp_path):
    (tmp_path / "new").mkdir()
    return ClusterFolder(tmp_path / "new")


@pytest.fixture
def recover_from_copies(folder, segmented, new):
    """Take a backup, and return a function that recovers from it and from a copy of the log."""
    live(folder, segmented, 1)

    def recover_from_copies():
        shutil.copytree(folder.root / "commit-log", new.root / "commit-log", dirs_exist_ok=True)
        return recover(new, keys=saved_keys(folder), backup=folder.backups)

    return recover_from_copies


def apply(folder, lines):
    folder.config.write_text(folder.config.read_text() + lines)
    assert note_applied(load_config(folder.config)) == []


def limit(folder):
    return load_config(folder.config).default_limits.to_minor("INR").get("per_payment_minor")


def test_a_limit_that_was_lowered_after_the_backup_stays_low(folder, new, recover_from_copies):
    (folder.root / "users.json").write_text('{"users": [ ]}')
    apply(folder, LIMIT)
    applied = folder.config.read_text()
    folder.config.write_text(applied.replace("'5'", "'9000'"))  # This edit never takes effect.
    recover_from_copies()
    assert (new.config.read_text(), limit(new)) == (applied, 500)
    assert (new.root / "users.json").read_text() == '{"users": [ ]}'


def test_an_older_copy_of_the_settings_does_not_replace_those_of_the_backup(folder, new, recover_from_copies):
    apply(folder, "")
    folder.config.write_text(folder.config.read_text() + LIMIT)
    back_up(folder, "later")
    recover_from_copies()
    assert limit(new) == 500


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_a_backup_with_the_former_name_of_a_connector_gives_a_new_machine_the_present_one(
    folder, new, monkeypatch, encoding
):
    ledger = "    ledger: {connector: 'orchestrator.example.plain_ledger:PlainLedger'}\n"
    folder.config.write_text(folder.config.read_text() + ledger, encoding)
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr("orchestrator.config.ledger.RENAMED_CONNECTORS", {})
        back_up(folder, "earlier")
        keys = find_keys(new, saved_keys(folder))
    [backup], _ = find_backups(folder.backups, keys.backup, keys.cluster_id)
    *_, bank = fill_directory(new, backup, keys).config.banks.values()
    assert bank.ledger.connector == "orchestrator.lab.examples.plain_ledger:PlainLedger"


def test_settings_that_are_not_authentic_are_ignored_with_a_note(folder, new, recover_from_copies):
    apply(folder, LIMIT)
    flip_a_byte(folder.root / "commit-log/gateway/settings")
    assert any("gateway/settings" in note for note in recover_from_copies().notes)
    assert limit(new) is None


def test_a_log_that_has_moved_since_the_backup_must_be_where_the_settings_expect_it(
    folder, new, recover_from_copies
):
    (folder.root / "moved").symlink_to("commit-log")
    apply(folder, "gateway: {commit_log: moved}\n")
    with pytest.raises(CommandError, match="new/moved"):
        recover_from_copies()
    shutil.copytree(new.root / "commit-log", new.root / "moved")
    assert not recover_from_copies().losses


@pytest.mark.parametrize("module", ["orchestrator.config.applied_settings", "nodes.recovery.manifest"])
def test_an_older_release_names_the_one_that_the_recovery_needs(
    folder, new, recover_from_copies, monkeypatch, module
):
    monkeypatch.setattr(f"{module}.__version__", "10.1.0")
    back_up(folder, "later")
    apply(folder, "")
    with pytest.raises(CommandError, match=r"10\.1\.0"):
        recover_from_copies()
    assert not new.config.exists()


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.usefixtures("quick_repositories")
def test_the_settings_travel_through_the_repository_to_the_plan_and_to_the_recovery(folder, segmented, new):
    keys = configure(folder)
    live(folder, segmented, 1)
    send(folder, 1)
    (folder.root / "moved").symlink_to("commit-log")
    apply(folder, LIMIT + "gateway: {commit_log: moved}\n")
    (folder.root / "commit-log/gateway/settings").unlink()  # as if the log's disk had been away
    send(folder, 2)
    assert (
        preview(new, find_keys(new, keys), None).config.default_limits == load_config(folder.config).default_limits
    )
    assert not recover(new, keys=keys, dry_run=True).losses
    assert not recover(new, keys=keys).losses
    assert new.config.read_text() == folder.config.read_text()
