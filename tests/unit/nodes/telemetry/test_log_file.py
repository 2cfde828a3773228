"""A log that rotates: bounded, with complete lines only, and never a reason for its node to fail."""

import errno
import os

import pytest

from nodes.common.errors import ConfigError
from nodes.telemetry import log_file
from nodes.telemetry.log_file import LogFile
from tests.support.processes import open_descriptors

STDERR = 2


@pytest.fixture
def path(tmp_path):
    return tmp_path / "x.log"


@pytest.fixture
def disk(monkeypatch):
    """Simulate a disk with ``free_bytes`` free, or None for no limit; stderr may be on it, too."""
    write = os.write

    class Disk:
        free_bytes = None
        has_stderr = False

    def write_what_fits(descriptor, line):
        if Disk.free_bytes is None or (descriptor == STDERR and not Disk.has_stderr):
            return write(descriptor, line)
        if Disk.free_bytes == 0:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        written = write(descriptor, line[: Disk.free_bytes])
        Disk.free_bytes -= written
        return written

    monkeypatch.setattr(log_file.os, "write", write_what_fits)
    return Disk


def test_a_full_file_is_rotated_and_the_oldest_backup_is_deleted(tmp_path, path):
    before = open_descriptors()
    file = LogFile(path, max_bytes=100)
    for number in range(40):
        file.write(f"{number:049}\n".encode())
    file.close()
    assert open_descriptors() <= before
    kept = sorted(path.name for path in tmp_path.iterdir())
    assert kept == ["x.log", *(f"x.log.{number}" for number in range(1, 6))]
    assert path.read_text().splitlines()[-1] == f"{39:049}"
    assert all(path.stat().st_size <= 100 for path in tmp_path.iterdir())


def test_a_file_continues_after_a_restart(path):
    for line in (b"one\n", b"two\n"):
        file = LogFile(path)
        file.write(line)
        file.close()
    assert path.read_bytes() == b"one\ntwo\n"


@pytest.mark.parametrize("is_moved", [True, False])
def test_a_log_whose_folder_was_moved_is_reopened_unless_the_whole_cluster_was_moved(
    tmp_path, monkeypatch, is_moved
):
    monkeypatch.setattr(log_file, "_REOPEN_CHECK_INTERVAL_S", 0)
    path = tmp_path / "cluster" / "logs" / "x.log"
    before = open_descriptors()
    file = LogFile(path)
    file.write(b"one\n")
    path.parent.rename(tmp_path / "moved")
    if is_moved:
        path.parent.parent.rmdir()
    file.write(b"two\n")
    file.close()
    assert open_descriptors() <= before
    assert path.exists() != is_moved
    assert (tmp_path / "moved" / "x.log").read_bytes() == (b"one\ntwo\n" if is_moved else b"one\n")


def test_a_full_disk_loses_lines_and_is_reported_until_there_is_space(path, disk, capfd):
    file = LogFile(path)
    disk.free_bytes = 0
    for lines in (b"lost\n", b"lost\ntogether\n"):
        file.write(lines)
    [error] = log_file.log_errors()
    assert error.startswith(f"cannot write the log {path} (No space left on device)")
    disk.free_bytes = None
    file.write(b"kept\n")
    assert log_file.log_errors() == []
    file.close()
    assert path.read_bytes() == b"kept\n"
    assert capfd.readouterr().err == f"warning: {error}\n"


def test_a_full_disk_that_also_holds_stderr_does_no_harm(path, disk):
    file = LogFile(path)
    disk.free_bytes, disk.has_stderr = 0, True
    file.write(b"lost\n")
    disk.free_bytes = None
    file.write(b"kept\n")
    file.close()
    assert path.read_bytes() == b"kept\n"


def test_a_torn_line_does_not_spoil_the_next(path, disk):
    file = LogFile(path)
    disk.free_bytes = 3
    file.write(b"torn off\n")
    disk.free_bytes = None
    file.write(b"whole\n")
    file.write(b"as well\n")
    file.close()
    assert path.read_bytes() == b"tor\nwhole\nas well\n"


def test_a_line_torn_before_a_restart_does_not_spoil_the_first_one_after_it(path, disk):
    for disk.free_bytes, line in ((3, b"torn off\n"), (None, b"whole\n")):
        file = LogFile(path)
        file.write(line)
        file.close()
    assert path.read_bytes() == b"tor\nwhole\n"


def test_lines_go_to_the_file_that_logrotate_has_put_in_place(tmp_path, path, monkeypatch):
    monkeypatch.setattr(log_file, "_REOPEN_CHECK_INTERVAL_S", 0)
    before = open_descriptors()
    file = LogFile(path)
    file.write(b"one\n")
    path.rename(tmp_path / "moved")
    path.touch()
    file.write(b"two\n")
    file.close()
    assert open_descriptors() <= before
    assert path.read_bytes() == b"two\n"


def test_a_file_that_cannot_be_rotated_keeps_growing(path, capfd):
    path.with_name("x.log.4").touch()
    path.with_name("x.log.5").mkdir()
    file = LogFile(path, max_bytes=20)
    for number in range(4):
        file.write(f"{number:09}\n".encode())
    file.close()
    assert len(path.read_bytes().splitlines()) == 4
    assert "cannot rotate the log" in capfd.readouterr().err


@pytest.mark.parametrize("where", ["folder", "file/x.log"])
def test_a_log_that_cannot_be_written_is_named(tmp_path, where):
    (tmp_path / "folder").mkdir()
    (tmp_path / "file").touch()
    with pytest.raises(ConfigError, match="cannot write the log "):
        LogFile(tmp_path / where)
