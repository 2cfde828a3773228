"""Files that are never synced go to the disk bit by bit."""

import os

from nodes.telemetry.rotating_file import RotatingFile
from nodes.telemetry.writeback import Writeback

KIB = 1024


def test_a_log_is_handed_to_the_disk_half_a_megabyte_at_a_time(tmp_path, written_back):
    path = tmp_path / "x.log"
    path.write_bytes(b"older\n")
    log = RotatingFile(path)
    for _ in range(1500):
        log.write(b"x" * (KIB - 1) + b"\n")
    log.close()
    assert written_back == [(path, 6, 6 + 512 * KIB), (path, 6 + 512 * KIB, 6 + 1024 * KIB)]


def test_a_log_that_has_just_been_rotated_is_handed_over_from_its_beginning(tmp_path, written_back):
    log = RotatingFile(tmp_path / "x.log", 500 * KIB)
    for _ in range(512):
        log.write(b"x" * (KIB - 1) + b"\n")
    log.close()
    assert written_back == [(tmp_path / "x.log", 0, 12 * KIB)]


def test_a_log_that_is_a_pipe_is_left_alone(written_back):
    reading, writing = os.pipe()
    Writeback().appended(writing, 1024 * KIB)
    os.close(reading)
    os.close(writing)
    assert not written_back
