"""Inspects processes, and restricts what they may do."""

import os
import resource
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

from tests.support.forked_popen import is_forking

DROP_CAPABILITIES = ("setpriv", "--bounding-set", "-dac_override,-dac_read_search") if os.getuid() == 0 else ()
"""A command prefix that makes file permissions apply to root as they do to other users."""


@contextmanager
def file_size_limit(size: int) -> Iterator[None]:
    """Limit the size of files that this process writes; `resource.RLIM_INFINITY` removes the limit."""
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)


def is_alive(process: int | psutil.Process) -> bool:
    """Return whether a process is running. A zombie is not."""
    try:
        found = psutil.Process(process) if isinstance(process, int) else process
        return found.is_running() and found.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def command_line(process: psutil.Process) -> list[str]:
    """Return the command line of a process; empty if it has ended."""
    assert not is_forking(), "a fork does not show its command line: use the marker `real_processes`"
    try:
        return process.cmdline()
    except psutil.Error:
        return []


def open_descriptors() -> set[tuple[int, int]]:
    """Return the number and the inode of each descriptor of this process that is not a socket.

    To find a leak, check that a later result is a subset of an earlier one. Counting would be unreliable, because
    the garbage collector and gRPC's threads may close the descriptors of earlier tests at any time. Sockets are
    omitted because those threads also reconnect.
    """
    found = set()
    for path in Path("/dev/fd").iterdir():
        with suppress(OSError):  # The descriptor has been closed since it was listed.
            status = os.fstat(descriptor := int(path.name))
            if not stat.S_ISSOCK(status.st_mode):
                found.add((descriptor, status.st_ino))
    return found


def processes_of(folder: Path) -> list[int]:
    """Return the processes that were started with a path below ``folder``."""
    return [p.pid for p in psutil.process_iter() if any(str(folder) in word for word in command_line(p))]
