"""A backup works on a share that refuses optional system calls, and cleans up after killed backups."""

import errno
import fcntl
import mmap
import os
from pathlib import Path

import pytest

from interbank import Outbox, PaymentOrder, new_payment_id
from nodes.common.errors import CommandError
from nodes.common.lock import file_lock
from tests.support.backups import back_up, pay, restore_and_audit
from tests.support.backups import folder as folder

pytestmark = pytest.mark.slow


def refuse(monkeypatch, share, module, name, code):
    """Make a system call fail for the files below ``share``. ``fsync`` fails only for directories."""
    original = getattr(module, name)

    def call(file, *arguments, **options):
        status = os.stat(file.fileno() if hasattr(file, "fileno") else file)  # noqa: PTH116 - also a descriptor
        paths = filter(Path.is_dir if name == "fsync" else Path.exists, (share, *share.rglob("*")))
        if any(os.path.samestat(status, path.stat()) for path in paths):
            raise OSError(code, os.strerror(code))
        return original(file, *arguments, **options)

    monkeypatch.setattr(module, name, call)


@pytest.mark.parametrize(
    ("module", "names", "code", "warnings"),
    [
        (os, "chmod fchmod", errno.EPERM, ["backup_not_private"]),
        (os, "fsync", errno.EINVAL, ["backup_not_synced"]),
        (fcntl, "flock lockf", errno.ENOLCK, ["backup_built_locally"]),
        (mmap, "mmap", errno.ENODEV, ["backup_built_locally"]),
        (os, "link", errno.EPERM, []),
    ],
)
def test_a_share_receives_backups_that_can_be_restored(folder, monkeypatch, module, names, code, warnings):
    share = folder.root / "backups"
    Outbox(folder.outbox).save("alice", PaymentOrder(new_payment_id(), "alice@HDFC", "bob@SBI", 100, "INR"))
    for name in names.split():
        refuse(monkeypatch, share, module, name, code)
    back_up(folder, "monday")
    pay(folder)
    result = back_up(folder, "tuesday")
    assert (result.previous, list(result.warnings)) == (share / "monday", warnings)
    assert not list(folder.root.rglob("*.part"))
    assert restore_and_audit(folder, share / "tuesday") == 2


def test_a_failing_disk_is_not_mistaken_for_a_share(folder, monkeypatch):
    refuse(monkeypatch, folder.root / "backups", os, "fsync", errno.EIO)
    with pytest.raises(CommandError, match="the backup failed"):
        back_up(folder, "monday")
    assert not list(folder.root.glob("backups/*"))


def test_a_read_only_backup_is_restored_without_a_write_to_it(folder):
    back_up(folder, "monday")
    paths = list(folder.root.glob("backups/**/*"))
    for path in paths:
        path.chmod(0o500 if path.is_dir() else 0o400)
    before = [path.stat().st_ctime_ns for path in paths]
    assert restore_and_audit(folder, folder.root / "backups/monday") == 1
    assert [path.stat().st_ctime_ns for path in paths] == before
    assert folder.database("SBI").stat().st_mode & 0o777 == 0o600


def test_a_backup_removes_what_killed_backups_left_but_not_the_files_of_a_running_one(folder):
    killed, running, old, recent = (folder.root / f"backups/.cluster-backup-{number}.part" for number in range(4))
    with file_lock(killed / "lock"):
        old.mkdir(), recent.mkdir()  # As on a share without locks.
    os.utime(old, (0, 0))
    with file_lock(running / "lock"):
        back_up(folder, "monday")
    assert sorted(folder.root.glob("backups/.*")) == [running, recent]
