"""Helpers to inspect processes, and to wait for events that send no signal of their own."""

import asyncio
import gc
import time
from collections.abc import Callable
from pathlib import Path

import psutil

_WITHIN_S = 60.0


def wait_until(is_so: Callable[[], object], what: str, within_s: float = _WITHIN_S) -> None:
    """Poll until ``is_so``; fail with ``what`` if it takes too long."""
    deadline_s = time.monotonic() + within_s
    while not is_so():
        assert time.monotonic() < deadline_s, f"{what} did not come about within {within_s} s"
        time.sleep(0.01)


async def until(is_so: Callable[[], object]) -> None:
    """Let the event loop run until ``is_so``; fail if it takes too long."""
    deadline_s = time.monotonic() + _WITHIN_S
    while not is_so():
        assert time.monotonic() < deadline_s, f"it did not come about within {_WITHIN_S} s"
        await asyncio.sleep(0.001)


def is_alive(process: int | psutil.Process) -> bool:
    """Return whether a process is running. A zombie is not."""
    try:
        found = psutil.Process(process) if isinstance(process, int) else process
        return found.is_running() and found.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def words_of(process: psutil.Process) -> list[str]:
    """Return the command line of a process; empty if it has ended."""
    try:
        return process.cmdline()
    except psutil.Error:
        return []


def count_open() -> int:
    """Return how many descriptors this process has open, after garbage of earlier tests is collected."""
    gc.collect()
    return psutil.Process().num_fds()


def processes_of(folder: Path) -> list[int]:
    """Return the processes that were started with a path below ``folder``."""
    return [p.pid for p in psutil.process_iter() if any(str(folder) in word for word in words_of(p))]


async def run_ready_tasks(rounds: int = 20) -> None:
    """Let tasks that wait for no timer and no IO run until they block."""
    for _ in range(rounds):
        await asyncio.sleep(0)
