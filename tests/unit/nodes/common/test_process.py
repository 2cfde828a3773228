"""A node's options and exit codes."""

import asyncio
import errno
import os
import signal
import subprocess
import sys
from pathlib import Path

import apsw
import click
import pytest
from click.testing import CliRunner

from nodes.common.errors import ConfigError, TransientError
from nodes.common.exit_reason import exit_reason_option
from nodes.common.process import (
    EXIT_CONFIG,
    EXIT_CRASHED,
    EXIT_RECOVER,
    EXIT_TEMPFAIL,
    node_options,
    parse_duration_option,
    run_node,
)
from nodes.storage.errors import DamagedPage, DatabaseError, DatabaseInUse


@pytest.mark.parametrize(("text", "seconds"), [("500ms", 0.5), ("2s", 2.0), ("1.5s", 1.5), ("1m", 60.0)])
def test_a_duration_needs_a_unit(text, seconds):
    assert parse_duration_option(text) == seconds


@pytest.mark.parametrize(
    "text", ["", "2", "s", "-1s", "25h", "1e9s", "0s", "0.1ms", "1441m", "9" * 400 + "s", "\u0662s"]
)
def test_an_invalid_duration_is_rejected_with_an_example(text):
    with pytest.raises(ValueError, match=r"write 500ms|between 1ms and 24h|too long"):
        parse_duration_option(text)


def test_an_invalid_option_is_named():
    command = click.command()(node_options(lambda **_: None))
    result = CliRunner().invoke(command, ["--listen", "localhost:99999"])
    assert result.exit_code == 2
    assert "'--listen': 'localhost:99999' is not host:port with a port between 1 and 65535" in result.stderr


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (DatabaseError, EXIT_CONFIG),
        (ConfigError, EXIT_CONFIG),
        (TransientError, EXIT_TEMPFAIL),
        (DatabaseInUse, EXIT_TEMPFAIL),
    ],
)
def test_an_error_that_an_operator_can_fix_is_one_line_and_an_exit_code(error, code, capfd):
    async def serve(stop):
        raise error("what, where, what to do")

    assert run_node(serve) == code
    assert capfd.readouterr().err == "error: what, where, what to do\n"


def test_a_corrupt_database_is_reported_with_the_command_that_rebuilds_it(capfd):
    async def serve(stop):
        raise DamagedPage("SBI.db", "a wrong checksum") from OSError(errno.EIO, "not a temporary failure")

    assert run_node(serve) == EXIT_RECOVER
    assert "cluster recover" in capfd.readouterr().err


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
def test_a_disk_failure_exits_with_the_code_for_a_temporary_failure(error, capfd):
    async def serve(stop):
        raise error

    assert run_node(serve) == EXIT_TEMPFAIL
    assert capfd.readouterr().err == f"error: {error}\n"


def test_other_os_errors_are_not_treated_as_disk_failures():
    async def serve(stop):
        raise OSError(errno.EACCES, "Permission denied")

    with pytest.raises(PermissionError):
        run_node(serve)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_signal_stops_a_node_with_exit_code_0(number):
    async def serve(stop):
        os.kill(os.getpid(), number)
        await asyncio.wait_for(stop.wait(), 10)

    assert run_node(serve) == 0


DYING = """
import apsw, asyncio, nodes.storage
from nodes.common.process import run_node, spawn_or_die
async def engine():
    raise {error}
async def serve(stop):
    dying = spawn_or_die(engine())
    await stop.wait()
run_node(serve)
"""


@pytest.mark.parametrize(
    ("error", "code", "message"),
    [
        ("OSError('the disk is gone')", EXIT_CRASHED, "OSError: the disk is gone"),
        ("apsw.FullError('it is full')", EXIT_TEMPFAIL, "FullError: it is full"),
    ],
)
def test_a_node_exits_at_once_when_its_engine_fails(error, code, message):
    command = [sys.executable, "-c", DYING.format(error=error)]
    process = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
    assert process.returncode == code
    assert process.stderr == f"fatal: {message}\n"


def test_a_node_exits_when_its_engine_fails_even_if_stderr_is_full():
    command = [sys.executable, "-c", DYING.format(error="apsw.FullError('it is full')")]
    with Path("/dev/full").open("w") as full:
        assert subprocess.run(command, stderr=full, timeout=30, check=False).returncode == EXIT_TEMPFAIL


@pytest.mark.parametrize("error", [ConfigError, TransientError, KeyError])
def test_a_node_sends_the_reason_for_its_exit_to_its_supervisor(error):
    async def serve(stop):
        raise error("its own reason")

    read_fd, write_fd = os.pipe()
    command = click.command()(exit_reason_option(lambda: run_node(serve)))
    CliRunner().invoke(command, [f"--exit-reason-fd={write_fd}"])
    os.close(write_fd)
    with os.fdopen(read_fd) as pipe:
        assert "its own reason" in pipe.read()
