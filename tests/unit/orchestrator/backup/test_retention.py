"""Which backup counts as the newest, which backups `--keep` deletes, and whether they are on the right disk."""

import json
import os
import shutil
import time
from pathlib import Path
from unittest.mock import patch

import pytest
from click.testing import CliRunner

from nodes.common.errors import CommandError
from nodes.common.lock import file_lock
from nodes.recovery.options import RecoveryOptions
from orchestrator.admin.doctor import run_checks
from orchestrator.backup.recover_cluster import recover_cluster
from orchestrator.backup.retention import delete_old_backups
from orchestrator.cli.backups.backup import backup as backup_command
from orchestrator.config.paths import ClusterFolder
from tests.support.backups import back_up, pay, restore_backup
from tests.support.backups import folder as folder
from tests.support.disks import Disk
from tests.support.in_process_cluster import OPENING_MINOR
from tests.support.recovery import declare_in_file

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _declare_accounts(folder):
    declare_in_file(folder.database("gateway"), dict.fromkeys(("alice", "bob"), OPENING_MINOR))


def take(folder, year, *, clock_days=0):
    """Take a backup with a default name, while the clock is ahead by ``clock_days``."""
    with patch("nodes.recovery.manifest.clock") as clock:
        clock.wall_us.return_value = int((time.time() + clock_days * 86_400) * 1e6)
        back_up(folder, name := f"{year}-01-01T00-00-00Z")
    return folder.backups / name


def run_backup(folder, *options):
    done = CliRunner().invoke(backup_command, [f"--file={folder.config}", "-o", "json", *map(str, options)])
    assert done.exit_code == 0, done.output
    result = json.loads(done.stdout)
    return Path(result["backup"]).resolve(), [warning["code"] for warning in result["coded_warnings"]]


def lose_the_databases_and_recover(folder):
    shutil.rmtree(folder.state)
    return recover_cluster(folder, RecoveryOptions(actor="eve", reason="fire"))


def diagnose(folder):
    return next(result.status for result in run_checks(folder) if result.check == "backups")


@pytest.mark.parametrize("keep", [1, 2])
@pytest.mark.parametrize("into", ["backups", "nas", "state/../backups"])
def test_exactly_the_newest_backups_stay_however_their_directory_is_spelled(folder, monkeypatch, into, keep):
    monkeypatch.chdir(folder.root)
    older = [take(folder, 2001), take(folder, 2002)]
    Path("nas").symlink_to("backups")
    new, _ = run_backup(folder, "--into", into, "--keep", keep)
    assert sorted(folder.backups.iterdir()) == [*older, new][-keep:]


def test_named_linked_and_unknown_directories_are_neither_counted_nor_deleted(folder, tmp_path):
    expired, previous = take(folder, 2001), take(folder, 2002)
    (folder.backups / "latest").symlink_to(previous)
    linked = take(folder, 2003)
    linked.symlink_to(linked.rename(tmp_path / linked.name))
    take(folder, 2004).rename(folder.backups / "evidence")
    (folder.backups / "2000-01-01T00-00-00Z").mkdir()
    before = set(folder.backups.iterdir())
    new, _ = run_backup(folder, "--keep=2")
    assert set(filter(Path.exists, folder.backups.iterdir())) == before - {expired} | {new}


def test_two_commands_at_once_do_not_delete_each_others_backups(folder):
    first, second = take(folder, 2001), take(folder, 2002)
    for new in (first, second, first):
        delete_old_backups(folder, new, keep=1)
    assert list(folder.backups.iterdir()) == [second]


@pytest.mark.parametrize("clock_days", [(30, 0), (0, -30)], ids=["was ahead", "is behind"])
def test_a_recovery_uses_the_backup_with_the_longest_history_whatever_its_date(folder, tmp_path, clock_days):
    take(folder, 2002, clock_days=clock_days[0])
    take(folder, 2003, clock_days=clock_days[0])
    elsewhere = folder.backups.rename(tmp_path / "elsewhere")  # The next backup does not know of these.
    pay(folder)
    take(folder, 2001, clock_days=clock_days[1])
    shutil.copytree(elsewhere, folder.backups, dirs_exist_ok=True)
    assert lose_the_databases_and_recover(folder).decisions == 2


def test_a_misdated_backup_is_deleted_in_its_turn_even_if_nobody_has_paid_since(folder):
    take(folder, 2999, clock_days=30)
    correct = take(folder, 2001)
    new, _ = run_backup(folder, "--keep=2")
    assert sorted(folder.backups.iterdir()) == [correct, new]


def test_a_backup_of_a_new_timeline_comes_after_a_longer_history_that_was_abandoned(folder):
    first = take(folder, 2001)
    restore_backup(folder, first)  # This gives the database its first timeline.
    for _ in range(5):
        pay(folder)
    take(folder, 2999, clock_days=30)
    restore_backup(folder, first), pay(folder)
    new, warnings = run_backup(folder)
    assert "history_replaced" in warnings
    assert lose_the_databases_and_recover(folder).backup == str(new)


def test_all_backups_of_a_rewritten_history_stay_but_displace_no_later_one(folder):
    first, lost = take(folder, 2001), []
    for year in (2002, 2003):
        pay(folder)
        lost.append(take(folder, year))
    shutil.copytree(first / "state", folder.state, dirs_exist_ok=True)
    assert "history_rewritten" in back_up(folder, "2004-01-01T00-00-00Z").warnings
    new, _ = run_backup(folder, "--keep=1")
    assert sorted(folder.backups.glob("2*")) == [*lost, new]
    assert lose_the_databases_and_recover(folder).backup == str(new)


def test_a_link_into_a_disk_that_is_not_mounted_is_reported_and_nothing_is_created(folder, tmp_path):
    folder.backups.symlink_to(tmp_path / "mnt/backups")
    with pytest.raises(CommandError, match="mnt/backups"):
        back_up(folder, "monday")
    assert not (tmp_path / "mnt").exists()


def configure(folder, settings):
    folder.config.write_text(f"{folder.config.read_text()}backups: {settings}\n")


def test_a_plain_backup_and_a_recovery_use_the_settings(folder):
    configure(folder, "{directory: nas, keep: 2}")
    taken = [run_backup(folder)[0] for _ in range(3)]
    assert sorted((folder.root / "nas").iterdir()) == taken[1:]
    folder.backup_directories.unlink()
    assert lose_the_databases_and_recover(folder).backup == str(taken[-1])


def test_two_backups_with_the_settings_never_overlap(folder, monkeypatch):
    monkeypatch.setattr("orchestrator.backup.take._LOCK_TIMEOUT_S", 0)
    configure(folder, "{directory: nas}")
    with file_lock(folder.backup_lock):
        assert CliRunner().invoke(backup_command, [f"--file={folder.config}"]).exit_code == 1
    assert not (folder.root / "nas").exists()


def test_a_copy_of_the_cluster_neither_writes_nor_deletes_in_the_originals_directory(folder, tmp_path):
    configure(folder, f"{{directory: {tmp_path}/nas, keep: 1}}")
    original, _ = run_backup(folder)
    copy = ClusterFolder(shutil.copytree(folder.root, tmp_path / "drill"))
    assert CliRunner().invoke(backup_command, [f"--file={copy.config}"]).exit_code == 1
    assert list((tmp_path / "nas").glob("2*")) == [original]
    (tmp_path / "nas/.owner").unlink()
    run_backup(copy)


def test_the_settings_delete_nothing_in_another_directory(folder):
    configure(folder, "{directory: nas, keep: 1}")
    older = take(folder, 2001)
    run_backup(folder, "--into", folder.backups)
    assert older.exists()


def test_no_backup_is_written_below_the_mount_point_of_the_configured_disk(folder, tmp_path):
    configure(folder, f"{{directory: {tmp_path}/mnt/backups}}")
    with Disk(tmp_path / "mnt") as disk:
        run_backup(folder)
        run_backup(folder, tmp_path / "elsewhere")
        disk.unmount()
        assert CliRunner().invoke(backup_command, [f"--file={folder.config}"]).exit_code == 1
        assert not list(disk.path.iterdir())
        disk.mount()
        run_backup(folder)


@pytest.mark.parametrize("is_configured", [False, True])
def test_doctor_warns_about_an_old_or_deleted_backup(folder, monkeypatch, is_configured):
    monkeypatch.setattr("orchestrator.admin.storage.disks._MEMORY_TYPES", ())
    monkeypatch.setattr("orchestrator.admin.storage.disks._find_device", hash)
    if is_configured:
        configure(folder, "{directory: nas}")
    backup, _ = run_backup(folder)
    assert diagnose(folder) == "ok"
    os.utime(backup / "backup.json", (time.time() - 2 * 86_400,) * 2)
    assert diagnose(folder) == "warn"
    shutil.rmtree(backup)
    assert diagnose(folder) == "warn"


def test_backup_and_doctor_warn_about_a_backup_beside_the_databases(folder, tmp_path):
    assert "backup_misplaced" in run_backup(folder, "--into", tmp_path / "never mounted")[1]
    assert diagnose(folder) == "warn"


def test_both_warn_for_as_long_as_the_disk_is_not_mounted_even_if_the_databases_have_their_own(folder, tmp_path):
    def check(name):
        return "backup_misplaced" in run_backup(folder, disk.path / "backups" / name)[1], diagnose(folder)

    with Disk(tmp_path / "data") as data, Disk(tmp_path / "mnt") as disk:
        folder.state.symlink_to(shutil.move(folder.state, data.path))
        assert check("monday") == (False, "ok")
        disk.unmount()
        assert diagnose(folder) == "warn"
        assert [check("tuesday"), check("wednesday")] == [(True, "warn")] * 2
        disk.mount()
        assert check("thursday") == (False, "ok")
