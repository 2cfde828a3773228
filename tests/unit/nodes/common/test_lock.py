"""A lock has one owner, however the previous one exited."""

import errno
import fcntl
import os
import subprocess
import sys

import pytest

from nodes.common.lock import LockHeld, file_lock, is_held, owner_pid
from tests.support.processes import open_descriptors

OWNER = """
import sys
from pathlib import Path
from nodes.common.lock import file_lock
with file_lock(Path(sys.argv[1])):
    print("locked", flush=True)
    sys.stdin.read()
"""


@pytest.fixture
def path(tmp_path):
    return tmp_path / "supervisor.lock"


def test_a_second_lock_names_the_owner_and_leaks_no_descriptor(path):
    with file_lock(path):
        descriptors = open_descriptors()
        message = (
            f"supervisor.lock is held by process {os.getpid()}, .*: wait for that process to finish, or stop it"
        )
        with pytest.raises(LockHeld, match=message), file_lock(path, timeout_s=0.05):
            pass
        assert is_held(path)
        assert open_descriptors() <= descriptors
    assert not is_held(path)


def test_the_lock_is_released_when_its_owner_is_killed(path):
    command = [sys.executable, "-c", OWNER, path]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as owner:
        assert owner.stdout.readline() == b"locked\n"
        assert (is_held(path), owner_pid(path)) == (True, owner.pid)
        owner.kill()
        with file_lock(path, timeout_s=60):
            assert owner_pid(path) == os.getpid()


def test_a_full_disk_is_reported_with_the_path(path, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "pwrite", fail)
    with pytest.raises(OSError, match=str(path)), file_lock(path):
        pass


def test_a_lock_on_a_file_that_was_just_deleted_is_acquired_again(path, monkeypatch):
    flock = fcntl.flock

    def delete_first(*arguments):
        monkeypatch.setattr(fcntl, "flock", flock)
        path.unlink()
        flock(*arguments)

    monkeypatch.setattr(fcntl, "flock", delete_first)
    with file_lock(path, timeout_s=60):
        assert is_held(path)


@pytest.mark.parametrize("content", [b"", b"{" * 200, b"[]", b'{"pid": 1, "start": -1}', b'{"pid": "x"}', b"\xff"])
def test_a_reused_pid_or_a_corrupt_file_names_no_owner(path, content):
    path.write_bytes(content)
    assert (owner_pid(path), is_held(path)) == (None, False)
    with file_lock(path):
        assert owner_pid(path) == os.getpid()


def test_another_process_that_only_checks_the_lock_is_not_its_owner(path):
    with path.open("w") as checker:
        fcntl.flock(checker, fcntl.LOCK_SH)
        assert not is_held(path)
