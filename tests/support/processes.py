"""Inspects processes, and restricts what they may do."""

import gc
import os
import resource
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil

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
    try:
        return process.cmdline()
    except psutil.Error:
        return []


def count_open_fds() -> int:
    """Return how many descriptors this process has open, after garbage of earlier tests is collected."""
    gc.collect()
    return psutil.Process().num_fds()


def processes_of(folder: Path) -> list[int]:
    """Return the processes that were started with a path below ``folder``."""
    return [p.pid for p in psutil.process_iter() if any(str(folder) in word for word in command_line(p))]
