"""Monitors the free space on a node's disks, and decides whether there is enough to accept new payments.

A node that cannot commit must exit, which leaves money on hold. To avoid this, the node starts to refuse new
payments while it still has a reserve of free space. It uses the reserve to finish the payments in flight, and to
answer retries and queries.
"""

import asyncio
import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from interbank.v1.operator_pb2 import GetStatusResponse
from nodes.common.polling import until_tick_s
from nodes.telemetry.logs import EventLog
from nodes.telemetry.warning_codes import WarningCode, add_warning

_MIB = 1024 * 1024
_RESERVE_MAX_BYTES = 128 * _MIB
_RESERVE_SHARE = 0.1
_RESUME_FACTOR = 1.5
"""Payments resume only with this many reserves free, so that they do not stop again at once."""
_INTERVAL_S = 0.25


class DiskMonitor:
    """Watches the disks that contain the directories ``database`` and ``logs``.

    ``database`` is None if the node uses a database server.
    """

    def __init__(self, database: Path | None, logs: Path, log: EventLog) -> None:
        self._database = database
        self._logs = logs
        self._log = log
        self._warning = ""

    async def run(self, on_change: Callable[[bool], None]) -> None:
        """Call ``on_change`` with True when the database's disk is nearly full, and False when it recovers."""
        while self._database is not None:
            with suppress(OSError):  # the store reports a disk that fails
                was_full, self._warning = bool(self._warning), self._diagnose(self._database)
                if bool(self._warning) != was_full:
                    self._log.warning("disk_recovered" if was_full else "disk_nearly_full", details=self._warning)
                    on_change(not was_full)
            await asyncio.sleep(until_tick_s(_INTERVAL_S))

    def describe(self, status: GetStatusResponse) -> None:
        """Add the free and total space of the fullest disk to ``status``, together with any warning."""
        if self._warning:
            add_warning(status, WarningCode.DISK_NEARLY_FULL, self._warning)
        with suppress(OSError):
            usages = [shutil.disk_usage(path) for path in (self._database, self._logs) if path]
            fullest = min(usages, key=lambda usage: usage.free / max(1, usage.total))
            status.disk_free_bytes, status.disk_size_bytes = fullest.free, fullest.total

    def _diagnose(self, folder: Path) -> str:
        usage = shutil.disk_usage(folder)
        reserve = min(_RESERVE_MAX_BYTES, usage.total * _RESERVE_SHARE)
        needed = reserve * _RESUME_FACTOR
        if usage.free >= (needed if self._warning else reserve):
            return ""
        return (
            f"the disk that contains {folder} is nearly full, so new payments are refused until"
            f" {needed / _MIB:,.0f} MiB are free"
        )
