"""Child processes: spawned in their own group, watched, signalled and reaped.

Invariants:

- A signal goes only to a process that was spawned here and is not yet reaped: until then its pid cannot be
  reused. A pidfd reports when it ends.
- The group is killed before its leader is reaped, so nothing that a node started is left behind.
- No child outlives this process: each holds the read end of a pipe (`Lifeline`) whose only writer is
  here, and exits at end of file.
- A child's output goes to a file that a crash loop cannot grow without bound.

Linux only (pidfd_open(2)). Use it from the main thread only: PR_SET_PDEATHSIG, which the nodes set, fires
when the thread that spawned them ends.
"""

import asyncio
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, NamedTuple

import psutil

from nodes.common.failpoints import failpoint

OUTPUT_MAX_BYTES = 256 * 1024
_OUTPUT_KEPT_BYTES = 64 * 1024
_PAGE_BYTES = 4096
_NO_SPACE = "(it could not write its output: the disk of {} is full or read-only)"
_LAST_WORDS_BYTES = 8 * 1024
_NEVER_INHERITED = ("CLUSTER_PASSWORD",)


class Usage(NamedTuple):
    """A process's resource usage: percent of one core since the last call, and resident bytes."""

    cpu_percent: float = 0.0
    rss_bytes: int = 0


class Lifeline:
    """A pipe that tells every child, by its end of file, that this process is gone."""

    def __init__(self) -> None:
        self.read_fd, self._write_fd = os.pipe()

    def close(self) -> None:
        """Close both ends; every child that still runs exits."""
        os.close(self.read_fd)
        os.close(self._write_fd)


class Process:
    """One child, from spawn to reap; created by `spawn`."""

    def __init__(self, popen: subprocess.Popen[bytes], output: Path, output_from: int) -> None:
        self.pid = popen.pid
        self._popen = popen
        self._output = output
        self._output_from = output_from
        self._pidfd = os.pidfd_open(popen.pid)
        self._psutil = psutil.Process(popen.pid)
        self._psutil.cpu_percent()
        self.create_time_s = self._psutil.create_time()

    def watch(self, on_end: Callable[[int], None]) -> None:
        """Reap the child when it ends, then call ``on_end`` with its exit code (negative for a signal)."""
        asyncio.get_running_loop().add_reader(self._pidfd, self._reap, on_end)

    def terminate(self) -> None:
        """Ask the child to exit; thaw it if it is frozen, so that it can."""
        self._signal(signal.SIGTERM)
        self._signal(signal.SIGCONT)

    def kill(self) -> None:
        """Kill the child and everything that it started, frozen or not."""
        self._signal_group(signal.SIGKILL)

    def pause(self) -> None:
        """Freeze the child and all that it started."""
        self._signal_group(signal.SIGSTOP)

    def resume(self) -> None:
        """Thaw what `pause` froze."""
        self._signal_group(signal.SIGCONT)

    def usage(self) -> Usage:
        """Return the child's resource usage; zeros if it has just ended."""
        try:
            with self._psutil.oneshot():
                return Usage(self._psutil.cpu_percent(), self._psutil.memory_info().rss)
        except psutil.Error:
            return Usage()

    def worked_s(self) -> float:
        """Return the CPU time that the child has used, in seconds; 0 if it has just ended."""
        try:
            times = self._psutil.cpu_times()
        except psutil.Error:
            return 0.0
        return float(times.user + times.system)

    def last_lines(self, count: int) -> list[str]:
        """Return the last lines that this child printed, oldest first; if none, whether the disk is to blame."""
        lines = _read_tail(self._output, self._output_from)[-count:]
        return lines or ([_NO_SPACE.format(self._output.parent)] if _takes_nothing(self._output.parent) else [])

    def _signal(self, number: signal.Signals) -> None:
        if self._pidfd >= 0:
            with suppress(ProcessLookupError):
                signal.pidfd_send_signal(self._pidfd, number)

    def _signal_group(self, number: signal.Signals) -> None:
        # The group id cannot be reused before its leader is reaped.
        if self._pidfd >= 0:
            with suppress(ProcessLookupError):
                os.killpg(self.pid, number)

    def _reap(self, on_end: Callable[[int], None]) -> None:
        failpoint("supervisor.reap.before-wait")
        self.kill()
        asyncio.get_running_loop().remove_reader(self._pidfd)
        code = self._popen.wait()
        os.close(self._pidfd)
        self._pidfd = -1
        failpoint("supervisor.reap.after-wait")
        on_end(code)


def spawn(command: Sequence[str], *, output: Path, lifeline_fd: int) -> Process:
    """Start ``command`` in its own session and group, with its output appended to ``output``.

    Raises OSError if it cannot be started; then no process is left running.
    """
    with open_output(output) as out:
        # Read now: the child shares this file position and moves it when it prints.
        output_from = out.tell()
        popen = subprocess.Popen(  # noqa: S603 - the command is the supervisor's own
            command,
            stdin=subprocess.DEVNULL,
            stdout=out,
            stderr=subprocess.STDOUT,
            pass_fds=(lifeline_fd,),
            start_new_session=True,
            env=clean_environment(),
        )
        return Process(popen, output, output_from)


def command_module(module: str, **flags: object) -> tuple[str, ...]:
    """Return the command line of one of our modules, with a value for each flag."""
    # -P: no file in the current folder can shadow a module.
    words = [sys.executable, "-P", "-m", module]
    for name, value in flags.items():
        words += [f"--{name.replace('_', '-')}", str(value)]
    return tuple(words)


def clean_environment() -> dict[str, str]:
    """Return this process's environment without the secrets that only the operator's commands may see."""
    return {name: value for name, value in os.environ.items() if name not in _NEVER_INHERITED}


def trim_output(path: Path) -> None:
    """Cut the file to its last part if it has grown too large; a process may be writing to it."""
    if not path.exists() or path.stat().st_size <= OUTPUT_MAX_BYTES:
        return
    with path.open("r+b") as file:
        file.seek(-_OUTPUT_KEPT_BYTES, os.SEEK_END)
        kept = file.read()
        # Rewritten in place: the writer appends, so it continues after this text.
        file.seek(0)
        file.truncate()
        file.write(kept[kept.find(b"\n") + 1 :])


def open_output(path: Path) -> BinaryIO:
    """Open a file for a process's output, trimmed and private to this user; create its folder if it is missing.

    The folder above is never created: a new cluster folder would be in the way when the old one is moved back.
    """
    path.parent.mkdir(mode=0o700, exist_ok=True)
    trim_output(path)
    return os.fdopen(os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600), "ab")


def _takes_nothing(folder: Path) -> bool:
    try:
        is_read_only = os.statvfs(folder).f_flag & os.ST_RDONLY
        return bool(is_read_only) or shutil.disk_usage(folder).free < _PAGE_BYTES
    except OSError:
        return False


def _read_tail(path: Path, start: int) -> list[str]:
    try:
        with path.open("rb") as file:
            size = file.seek(0, os.SEEK_END)
            file.seek(max(start if start <= size else 0, size - _LAST_WORDS_BYTES))
            return file.read().decode(errors="replace").splitlines()
    except OSError:
        return []
