"""A folder has one owner, however the previous one ended."""

import errno
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest

from orchestrator.supervisor import lock
from orchestrator.supervisor.lock import Taken, hold, is_held, read_owner
from tests.support.watching import count_open

HOLD = """
import sys
from pathlib import Path
from orchestrator.supervisor.lock import hold
with hold(Path(sys.argv[1])):
    print("held", flush=True)
    sys.stdin.read()
"""


@pytest.fixture
def path(tmp_path):
    return tmp_path / "state" / "supervisor.lock"


def test_a_second_taker_learns_who_holds_the_lock_and_what_to_do(path):
    with hold(path):
        said = f"supervisor.lock is held by process {os.getpid()}, .*: wait for it, or stop it"
        with pytest.raises(Taken, match=said), hold(path):
            pass
        assert is_held(path)
    assert not is_held(path)


def test_a_lock_passes_to_the_next_process_when_its_holder_dies(path):
    with subprocess.Popen(
        [sys.executable, "-c", HOLD, str(path)], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as holder:
        assert holder.stdout.readline() == b"held\n"
        assert read_owner(path) == holder.pid
        with pytest.raises(Taken, match=str(holder.pid)), hold(path):
            pass
        holder.kill()
        with hold(path, within_s=10):
            assert read_owner(path) == os.getpid()


def test_a_full_disk_is_told_with_the_file_that_has_no_room(path, monkeypatch):
    def write(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "pwrite", write)
    with pytest.raises(OSError, match=str(path)), hold(path):
        pass


def test_a_lock_can_be_checked_after_its_disk_became_read_only(path, monkeypatch):
    open_ = os.open

    def refuse_to_write(file, flags, *mode):
        if flags & (os.O_RDWR | os.O_WRONLY):
            raise OSError(errno.EROFS, "Read-only file system", str(file))
        return open_(file, flags, *mode)

    with hold(path):
        monkeypatch.setattr(os, "open", refuse_to_write)
        assert is_held(path)
    assert not is_held(path)


def test_a_new_owner_replaces_all_that_the_last_one_wrote(path):
    path.parent.mkdir()
    path.write_text('{"pid": 1234567890, "began_at_tick": 1}' + 200 * "x")
    with hold(path):
        assert read_owner(path) == os.getpid()


def test_the_owner_is_still_known_after_the_clock_was_set(path, monkeypatch):
    with hold(path):
        # By the new clock, the machine started later, and so did all its processes.
        began_s = psutil.boot_time()
        monkeypatch.setattr("psutil._pslinux.boot_time", lambda: began_s + 17)
        assert read_owner(path) == os.getpid()


def test_a_wait_that_times_out_leaks_no_descriptor(path):
    with hold(path):
        descriptors = count_open()
        with pytest.raises(Taken), hold(path, within_s=0.05):
            pass
        assert count_open() == descriptors


def test_a_lock_on_a_file_that_was_just_deleted_is_taken_again(path, monkeypatch):
    really_lock = lock._lock
    wiped = []

    def wipe_once(fd, *how):
        if not wiped:
            path.unlink()
            wiped.append(path)
        return really_lock(fd, *how)

    monkeypatch.setattr(lock, "_lock", wipe_once)
    with hold(path, within_s=10):
        assert wiped
        assert is_held(path)


@pytest.mark.parametrize("text", [b"", b"{", b"[]", b'{"pid": 1, "began_at_tick": -1}', b'{"pid": "x"}', b"\xff"])
def test_a_reused_pid_or_a_damaged_file_names_no_owner(path, text):
    path.parent.mkdir()
    path.write_bytes(text)
    assert read_owner(path) is None
    assert not is_held(path)


def test_a_process_that_only_checks_the_lock_is_never_taken_for_its_owner(path):
    path.parent.mkdir()
    path.touch()
    with ThreadPoolExecutor(4) as lookers:
        assert not any(lookers.map(lambda _: is_held(path), range(20_000)))
