"""Finds out whether copies of the commit log continue a backup, without rebuilding a database."""

from collections.abc import Iterable
from pathlib import Path

from nodes.common.location import LogLocation
from nodes.core.history.records import LogPosition
from nodes.core.process_names import GATEWAY
from nodes.recovery.manifest import Backup
from nodes.recovery.replay import Heads, TrustedLog, examine_logs
from nodes.storage.commit_log import LogFault


def locate_logs(directories: Iterable[Path]) -> list[LogLocation]:
    """Return the locations of shipped logs. The second head file is not shipped, so its place is left empty."""
    return [LogLocation(directory, directory / "not-shipped") for directory in sorted(directories)]


def find_longest_log(heads: Heads, backup: Backup) -> TrustedLog | None:
    """Return the log that takes ``backup`` furthest, or None if there is no log. This reads all later records."""
    position = LogPosition(backup.manifest.timeline, 0, backup.manifest.heads[GATEWAY])
    return next(iter(examine_logs(heads, position)), None)


def explain_gap(heads: Heads, backup: Backup) -> str:
    """Return why no log can be replayed on ``backup`` up to its end, or an empty string."""
    if not (log := find_longest_log(heads, backup)):
        return "there is no commit log"
    # The last record is torn while the gateway is writing it.
    return "" if log.continues and log.fault in (None, LogFault.TORN) else log.problem
