"""The archives of a permanent log: no line is lost or repeated, wherever their compression is interrupted."""

import errno
import os
import time
from contextlib import closing

import pytest

from nodes.telemetry import archives
from nodes.telemetry.archives import Archiver, list_archives, read_lines, read_log
from tests.support.archives import wait_until_compressed
from tests.support.fsyncs import recording_fsyncs
from tests.support.process_clock import unconfirmed_clock
from tests.support.timing import wait_until

DAY_NS = 86_400 * 10**9


@pytest.fixture
def log(tmp_path):
    return tmp_path / "audit.log"


def archive(log, content, age_days=0):
    path = log.with_name(f"{log.name}.{time.time_ns() - age_days * DAY_NS}")
    path.write_bytes(content)
    return path


def compress(log):
    with closing(Archiver(log)):
        wait_until_compressed(log)


def test_archives_are_compressed_for_their_owner_alone_and_read_in_order(log):
    with closing(Archiver(log)) as archiver:
        for content in (b"one\n" * 1000, b"two\n"):
            log.write_bytes(content)
            archiver.rotate()
        wait_until_compressed(log)
    assert [(path.suffix, path.stat().st_mode & 0o777) for path in log.parent.iterdir()] == [(".zst", 0o600)] * 2
    assert sum(path.stat().st_size for path in log.parent.iterdir()) < 100
    log.write_bytes(b"thr")
    assert list(read_log(log)) == [*[b"one\n"] * 1000, b"two\n", b"thr"]


def test_archives_stay_in_order_after_the_clock_is_set_back(log):
    archive(log, b"one\n", age_days=-1)
    log.write_bytes(b"two\n")
    with closing(Archiver(log)) as archiver:
        archiver.rotate()
    assert list(read_log(log)) == [b"one\n", b"two\n"]


def test_an_interrupted_compression_repeats_no_line_and_is_completed(log):
    first = archive(log, b"one\n")
    with recording_fsyncs(log.parent) as synced:
        compress(log)
    [compressed] = log.parent.iterdir()
    assert synced == [(".audit.log.part", compressed.stat().st_size), [first.name, compressed.name]]
    first.write_bytes(b"one\n")
    archive(log, b"two\n")
    log.with_name(".audit.log.part").write_bytes(b"half of it")
    assert list(read_log(log)) == [b"one\n", b"two\n"]
    compress(log)
    assert list(read_log(log)) == [b"one\n", b"two\n"]
    assert len(list(log.parent.iterdir())) == 2


def test_an_archive_that_cannot_be_compressed_is_kept_and_tried_again(log, monkeypatch, capfd):
    def fail(_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(archives, "_RETRY_INTERVAL_S", 0.01)
    path = archive(log, b"one\n")
    with monkeypatch.context() as full_disk:
        full_disk.setattr(archives, "fsync", fail)
        archiver = Archiver(log)
        wait_until(lambda: "No space left on device" in capfd.readouterr().err, "a warning")
        assert path.read_bytes() == b"one\n"
    with closing(archiver):
        wait_until_compressed(log)
    assert list(read_log(log)) == [b"one\n"]


@pytest.mark.parametrize(("retention_days", "kept"), [(None, [b"old\n", b"new\n"]), (30, [b"new\n"])])
def test_only_archives_older_than_the_retention_are_deleted(log, retention_days, kept):
    archive(log, b"old\n", age_days=31)
    compress(log)
    archive(log, b"new\n", age_days=29)
    others = [archive(log.with_name("HDFC.audit.log"), b"", age_days=31), log.with_name("audit.log.set-aside-1")]
    others[1].touch()
    with closing(Archiver(log, retention_days)):
        wait_until_compressed(log)
    assert list(read_log(log)) == kept
    assert all(path.exists() for path in others)


def test_no_archive_is_deleted_until_the_clock_is_trusted(log):
    archive(log, b"new\n", age_days=29)
    archive(log, b"old\n", age_days=31)
    with unconfirmed_clock(error_s=40 * 86_400):
        archiver = Archiver(log, 30)
        wait_until_compressed(log)
        assert list(read_log(log)) == [b"old\n", b"new\n"]
    with closing(archiver):
        wait_until(lambda: len(archives.list_archives(log)) == 1, "the deletion of the old archive")


def test_a_search_finds_each_line_once_across_blocks(log, monkeypatch):
    monkeypatch.setattr(archives, "_BLOCK_BYTES", 7)
    archive(log, b"bob pays bob\n\nalice pays eve\nalice pays bob\nbob")
    compress(log)
    assert list(read_log(log, b"bob")) == [b"bob pays bob\n", b"alice pays bob\n", b"bob"]


@pytest.mark.parametrize("damage", [lambda data: data[:-2], lambda data: data[:-6] + b"X" + data[-5:]])
def test_a_damaged_archive_is_an_error_that_names_it(log, damage):
    archive(log, b"one\n")
    compress(log)
    [path] = log.parent.iterdir()
    path.write_bytes(damage(path.read_bytes()))
    with pytest.raises(OSError, match=f"{path} is damaged"):
        list(read_lines(*list_archives(log)))
