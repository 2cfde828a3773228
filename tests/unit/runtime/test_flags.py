"""The flags and the end of a node: each mistake is one line, and each kind of end has its exit code."""

import argparse
import asyncio
import errno
import os
import signal
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import apsw
import pytest

from nodes.common.errors import ConfigError, TransientError
from nodes.common.parent_watch import parse_descriptor
from nodes.common.process import EXIT_CRASHED, EXIT_LATER, EXIT_UNUSABLE, add_node_flags, parse_duration, run_node
from nodes.storage.sqlite.database import CorruptDatabase, DatabaseError, DatabaseInUse


@pytest.mark.parametrize(("text", "seconds"), [("500ms", 0.5), ("2s", 2.0), ("1.5s", 1.5), ("1m", 60.0)])
def test_a_duration_needs_a_unit(text, seconds):
    assert parse_duration(text) == seconds


@pytest.mark.parametrize(
    "text", ["", "2", "s", "-1s", "1h", "1e9s", "0s", "0.1ms", "1441m", "9" * 400 + "s", "\u0662s"]
)
def test_an_invalid_duration_is_refused_with_an_example(text):
    with pytest.raises(argparse.ArgumentTypeError, match="write"):
        parse_duration(text)


def test_a_lifeline_must_be_an_open_descriptor():
    read_end, write_end = os.pipe()
    with closing(os.fdopen(write_end)):
        assert parse_descriptor(str(read_end)) == read_end
        os.close(read_end)
        for text in (str(read_end), "-1", "x", "9" * 30):
            with pytest.raises(argparse.ArgumentTypeError, match="is not an open descriptor"):
                parse_descriptor(text)


def test_a_wrong_flag_is_named_on_one_line(capsys):
    parser = argparse.ArgumentParser(prog="bank")
    add_node_flags(parser)
    with pytest.raises(SystemExit, match="2"):
        parser.parse_args(["--listen", "localhost:99999"])
    said = capsys.readouterr().err.splitlines()[-1]
    assert said == "bank: error: argument --listen: 'localhost:99999' is not host:port with a port of 1 to 65535"


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (DatabaseError, EXIT_UNUSABLE),
        (ConfigError, EXIT_UNUSABLE),
        (TransientError, EXIT_LATER),
        (DatabaseInUse, EXIT_LATER),
    ],
)
def test_an_error_that_people_can_fix_is_one_line_and_an_exit_code(error, code, capfd):
    async def serve(told):
        raise error("what, where, what to do")

    assert run_node(serve) == code
    assert capfd.readouterr().err == "error: what, where, what to do\n"


def test_a_damaged_file_is_reported_with_the_command_that_rebuilds_it(capfd):
    async def serve(told):
        raise CorruptDatabase("SBI.db is damaged; restore the newest intact copy")

    assert run_node(serve) == EXIT_UNUSABLE
    assert "intact copy, or move it away and let `cluster recover` rebuild it" in capfd.readouterr().err


def from_cause(error, cause):
    error.__cause__ = cause
    return error


@pytest.mark.parametrize(
    "error",
    [
        apsw.FullError("database or disk is full"),
        OSError(errno.ENOSPC, "No space left on device"),
        OSError(errno.EDQUOT, "Disk quota exceeded"),
        OSError(errno.EIO, "Input/output error"),
        OSError(errno.EROFS, "Read-only file system"),
        apsw.IOError("disk I/O error"),
        from_cause(DatabaseError("cannot open it"), apsw.FullError("database or disk is full")),
        from_cause(ConfigError("cannot write it"), OSError(errno.ENOSPC, "No space left on device")),
    ],
    ids=str,
)
def test_a_node_whose_disk_is_full_or_fails_asks_to_be_started_again_later(error, capfd):
    async def serve(told):
        raise error

    assert run_node(serve) == EXIT_LATER
    assert capfd.readouterr().err == f"error: {error}\n"


def test_other_errors_are_not_mistaken_for_those_of_the_disk():
    async def serve(told):
        raise OSError(errno.EACCES, "Permission denied")

    with pytest.raises(PermissionError):
        run_node(serve)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_node_that_is_told_to_stop_exits_with_0(number):
    async def serve(told):
        os.kill(os.getpid(), number)
        await asyncio.wait_for(told.wait(), 10)

    assert run_node(serve) == 0


DYING = """
import apsw, asyncio
from nodes.common.process import run_node, run_or_die
async def turns():
    raise {error}
async def serve(told):
    dying = asyncio.create_task(run_or_die(turns()))
    await told.wait()
run_node(serve)
"""


@pytest.mark.parametrize(
    ("error", "code", "said"),
    [
        ("OSError('the disk is gone')", EXIT_CRASHED, "OSError: the disk is gone"),
        ("apsw.FullError('it is full')", EXIT_LATER, "FullError: it is full"),
    ],
)
def test_a_node_whose_loop_fails_ends_at_once_whatever_else_is_running(error, code, said):
    command = [sys.executable, "-c", DYING.format(error=error)]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
    assert ended.returncode == code
    assert ended.stderr == f"fatal: {said}\n"


def test_a_node_whose_loop_fails_ends_even_if_stderr_is_full():
    command = [sys.executable, "-c", DYING.format(error="apsw.FullError('it is full')")]
    with Path("/dev/full").open("w") as full:
        assert subprocess.run(command, stderr=full, timeout=30, check=False).returncode == EXIT_LATER
