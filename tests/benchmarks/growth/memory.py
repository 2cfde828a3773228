"""The peak memory of commands and of running nodes. Only Linux records it."""

import subprocess
import tempfile
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import IO, NamedTuple

import psutil

from tests.benchmarks.growth.shop import TIMEOUT_S, Shop, require
from tests.benchmarks.slices import node_pids, peak_rss_mb

_SAMPLE_INTERVAL_S = 0.05


class Cost(NamedTuple):
    """What a command took."""

    duration_s: float
    peak_mb: float


def run_command(shop: Shop, *args: str, stdout: IO[bytes] | None = None) -> Cost:
    """Run a `cluster` command, which must succeed. Its memory is the sum of the peaks of its concurrent processes.

    A PostgreSQL server that the command starts does not count, because its memory is a matter of its settings.
    """
    started_s, peak_mb = time.monotonic(), 0.0
    with (
        tempfile.TemporaryFile() as messages,
        shop.spawn(*args, stdin=subprocess.DEVNULL, stdout=stdout or messages, stderr=messages) as command,
    ):
        try:
            while command.poll() is None:
                require(time.monotonic() - started_s < TIMEOUT_S, f"`cluster {args[0]}` has not ended")
                peak_mb = max(peak_mb, _tree_peak_mb(command.pid))
                with suppress(subprocess.TimeoutExpired):
                    command.wait(_SAMPLE_INTERVAL_S)
        finally:
            command.terminate()
        duration_s = time.monotonic() - started_s
        messages.seek(0)
        last_lines = " / ".join(messages.read().decode(errors="replace").strip().splitlines()[-5:])
    require(not command.returncode, f"`cluster {args[0]}` exited with code {command.returncode}: {last_lines}")
    return Cost(duration_s, peak_mb)


def _tree_peak_mb(pid: int) -> float:
    total_mb = 0.0
    with suppress(psutil.NoSuchProcess):
        parent = psutil.Process(pid)
        for process in (parent, *parent.children(recursive=True)):
            # A process that has just exited has no status file, or one without its memory.
            with suppress(psutil.NoSuchProcess, OSError, ValueError):
                # Between its fork and its exec, a child shows the memory of its parent.
                is_fork = process is not parent and process.cmdline() == psutil.Process(process.ppid()).cmdline()
                if not is_fork and process.name() not in ("postgres", "initdb"):
                    total_mb += peak_rss_mb(process.pid)
    return total_mb


class NodeMemory:
    """Measures how far the memory of a running cluster's processes rises above its present level."""

    def __init__(self, shop: Shop) -> None:
        self._pids = {name: pid for name, pid in node_pids(shop).items() if name != "postgres"}
        for pid in self._pids.values():
            Path(f"/proc/{pid}/clear_refs").write_text("5")  # This resets the peak to the present size.
        self._initial_mb = self.peaks_mb()

    def peaks_mb(self) -> dict[str, float]:
        """Return the peak of each process since this object was created."""
        return {name: peak_rss_mb(pid) for name, pid in self._pids.items()}

    def extra_mb(self) -> dict[str, float]:
        """Return how far each peak is above the initial level."""
        return {name: peak_mb - self._initial_mb[name] for name, peak_mb in self.peaks_mb().items()}


def describe_largest(sizes_mb: Mapping[str, float]) -> str:
    """Return the three processes with the most memory, such as ``gateway 120 MB, HDFC 95 MB, api 90 MB``."""
    largest = sorted(sizes_mb, key=sizes_mb.__getitem__, reverse=True)[:3]
    return ", ".join(f"{name} {max(0, sizes_mb[name]):.0f} MB" for name in largest)
