"""Watches the directory of the scheduled backups, so that the status shows their age and warns about them.

The age comes from the directory itself, because a record of a backup says nothing about whether it still exists.
"""

import asyncio
import threading
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from nodes.common.location import MANIFEST
from nodes.common.polling import until_tick_s
from nodes.control.node_status import NodeStatus
from nodes.health.status import format_age
from nodes.telemetry.warning_codes import NEW_DISK_ADVICE, NodeWarning, WarningCode
from orchestrator.supervisor.jobs.schedule import JobRecord, JobRunner

_SCAN_INTERVAL_S = 4.0
_HUNG_AFTER_S = 30.0
"""Long enough for a sleeping disk to spin up."""
_GRACE_S = 2 * 3600.0
"""How late a backup may be. This covers its duration, and the day on which the clocks go back."""
_CLOCK_SLACK_S = 300.0
"""How far a file server's clock may be from this machine's."""


class _Scan(NamedTuple):
    began_s: float
    newest_s: float | None
    error: str = ""


def find_newest_backup(directory: Path) -> float | None:
    """Return the Unix time of the newest backup in ``directory``, or None. Raises OSError, and may hang."""
    times = []
    with suppress(FileNotFoundError):
        for backup in directory.iterdir():
            with suppress(FileNotFoundError, NotADirectoryError, PermissionError):  # lost+found, for example
                times.append((backup / MANIFEST).stat().st_mtime)
    # A backup from a clock that was ahead would hide every failure until that date.
    return max((time_s for time_s in times if time_s < time.time() + _CLOCK_SLACK_S), default=None)


def check_newest_backup(directory: Path, newest_s: float | None, expected_s: float = 0.0) -> NodeWarning | None:
    """Return a warning, as ``problem: remedy``, unless the newest backup is recent.

    ``expected_s`` is the Unix time of a backup that is known to have been taken.
    """
    if newest_s is None or newest_s < expected_s - _CLOCK_SLACK_S:
        problem = "contains no backup" if newest_s is None else "no longer contains the last backup"
        text = f"{directory} {problem}: mount its disk if necessary, and run `cluster backup`. {NEW_DISK_ADVICE}"
        return NodeWarning(WarningCode.BACKUP_MISSING, text)
    if (age_s := time.time() - newest_s) > 86_400 + _GRACE_S:
        text = f"the last backup in {directory} is {format_age(age_s)} old: run `cluster backup`"
        return NodeWarning(WarningCode.BACKUP_OVERDUE, text)
    return None


class BackupMonitor:
    """Compares the backups in ``directory`` with the runs of their job."""

    def __init__(self, directory: Path, runner: JobRunner) -> None:
        self._directory = directory
        self._runner = runner
        self._started_s = self._scan_started_s = time.monotonic()
        self._scan: _Scan | None = None

    async def run(self) -> None:
        """Scan the directory until the task is cancelled. A hung disk blocks one thread, and nothing else."""
        while True:
            self._scan_started_s = time.monotonic()
            thread = threading.Thread(target=self._scan_directory, name="backups", daemon=True)
            thread.start()
            await asyncio.sleep(until_tick_s(_SCAN_INTERVAL_S))
            while thread.is_alive():  # noqa: ASYNC110 - an executor would wait for the thread at exit
                await asyncio.sleep(until_tick_s(_SCAN_INTERVAL_S))

    def complete(self, gateway: NodeStatus) -> NodeStatus:
        """Add the age of the newest backup, and at most one warning, to the status of the gateway."""
        scan = self._scan
        warning = self._find_warning(scan, self._runner.record)
        age_s = max(0.0, time.time() - scan.newest_s) if scan and scan.newest_s else None
        return replace(gateway, backup_age_s=age_s, warnings=[*gateway.warnings, *filter(None, [warning])])

    def _scan_directory(self) -> None:
        began_s = time.time()
        try:
            self._scan = _Scan(began_s, find_newest_backup(self._directory))
        except OSError as error:
            self._scan = _Scan(began_s, None, error.strerror or str(error))

    def _find_warning(self, scan: _Scan | None, record: JobRecord) -> NodeWarning | None:
        is_hung = time.monotonic() - self._scan_started_s > _HUNG_AFTER_S
        if error := "the disk does not respond" if is_hung else scan and scan.error:
            text = f"the backups in {self._directory} cannot be read ({error}): repair or remount that disk"
            return NodeWarning(WarningCode.BACKUP_MISSING, text)
        if scan is None:
            return None
        if record.error and not record.ended_s < (scan.newest_s or 0):  # A later backup by hand ends the warning.
            return NodeWarning(WarningCode.BACKUP_FAILED, f"the scheduled backup failed: {record.error}")
        if scan.began_s < record.ended_s <= time.time():
            return None  # The scan cannot have seen the new backup.
        if not (record.done_s or scan.newest_s) and time.monotonic() - self._started_s < _GRACE_S:
            return None  # The first backup is on its way.
        return check_newest_backup(self._directory, scan.newest_s, record.done_s)
