"""A log on a pipe: its reader can neither delay nor break the writer."""

import json
import os
from concurrent.futures import ThreadPoolExecutor

from nodes.telemetry import log_stream
from nodes.telemetry.log_stream import LogStream
from tests.support.timing import wait_until

LINE = json.dumps({"event": "x" * 10_000}).encode() + b"\n"


def test_a_stalled_reader_loses_whole_lines_and_is_told_how_many(monkeypatch):
    monkeypatch.setattr(log_stream, "_LINES_MAX", 10)
    read_fd, write_fd = os.pipe()
    stream, lines, count = LogStream(write_fd), [], 1000
    for _ in range(count):
        stream.write(LINE)

    def is_told():
        nonlocal count
        count += 1
        stream.write(LINE)
        return any(b"lines_dropped" in line for line in lines)

    with os.fdopen(read_fd, "rb") as reader, ThreadPoolExecutor(1) as thread:
        thread.submit(lambda: [lines.append(line) for line in reader])
        wait_until(is_told, "a line about the dropped ones")
        monkeypatch.undo()
        is_told()
        stream.close()
        os.close(write_fd)
    assert len(lines) < count
    assert sum(json.loads(line).get("count", 1) for line in lines) == count


def test_a_reader_that_is_gone_does_no_harm():
    read_fd, write_fd = os.pipe()
    os.close(read_fd)
    stream = LogStream(write_fd)
    stream.write(LINE)
    stream.close()
    stream.write(LINE)
    os.close(write_fd)
