"""Warns of each disk that the cluster writes to, while there is still time to enlarge it.

A disk is reported for the first of these reasons that applies. The first two cover bytes and inodes, whatever uses
them up:

1. Little is left, both as a share of the disk and as an amount.
2. What is left has been falling steadily, and will soon be gone at that rate.
3. The growth of the backups predicts that the cluster itself will soon fill the disk (`disk_forecast`).
"""

import json
import math
import os
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from nodes.common.files import atomic_write
from nodes.health.status import format_age
from nodes.telemetry.warning_codes import NodeWarning, WarningCode
from orchestrator.admin.storage.disk_forecast import forecast_disks
from orchestrator.admin.storage.disks import find_existing, list_written_paths
from orchestrator.config.topology import ClusterConfig
from orchestrator.output.formats import format_size

_LOW_SHARE = 0.2
"""Twice the share at which a node refuses payments."""
_LOW_AMOUNTS = {"bytes": 5 * 1024**3, "inodes": 20_000}
_HORIZONS_H = {1: 48, 6: 7 * 24, 72: 30 * 24}
"""How far ahead a trend is followed, by the length of the periods in which it was seen. Both are in hours."""
_PERIODS = 4
_FORECAST_DAYS = 60
_ADVICE = "enlarge that disk, or move something off it"

History = dict[int, int]
"""The most that was free during each hour, by the number of hours since 1970."""


class Supply(NamedTuple):
    """How much of one resource a disk has. ``unit`` is ``bytes`` or ``inodes``."""

    unit: str
    free: int
    total: int

    @property
    def is_low(self) -> bool:
        """Whether little is left. A file system without a fixed number of inodes reports a total of 0."""
        return self.free < min(self.total * _LOW_SHARE, _LOW_AMOUNTS[self.unit])


def estimate_hours_left(history: Mapping[int, int], hour: int, free: int) -> float | None:
    """Return the hours until ``free`` is used up, or None unless a steady trend says that this will happen soon.

    Each period counts with the most that was free in it, which ignores the temporary files of a backup. The rate
    is the smallest fall between two periods, which ignores a single large file.
    """
    for period_h, horizon_h in _HORIZONS_H.items():
        starts = range(hour + 1 - _PERIODS * period_h, hour + 1, period_h)
        periods = [[history[at] for at in range(start, start + period_h) if at in history] for start in starts]
        if all(periods):
            fall = min(max(earlier) - max(later) for earlier, later in pairwise(periods))
            if fall > 0 and (left_h := free / fall * period_h) < horizon_h:
                return left_h
    return None


def check_disk_space(config: ClusterConfig, *, is_recording: bool = False) -> Iterator[NodeWarning]:
    """Yield at most one warning for each disk. With ``is_recording``, also remember the free space for the trend.

    Raises OSError, and blocks for as long as a disk does not respond.
    """
    disks: dict[int, list[tuple[str, Path]]] = {}
    for use, path in list_written_paths(config):
        with suppress(OSError):  # Whatever writes to a disk that has failed reports that.
            disks.setdefault(_identify_disk(path), []).append((use, path))
    forecasts, hour = dict(_forecast(config)), int(time.time() // 3600)
    stored, histories = _read_histories(config.folder.disk_history), {}
    for device, uses in disks.items():
        (subject, path), problems = uses[0], list[str]()
        for supply in _measure(path):
            key = f"{supply.unit} {path}"
            histories[key] = _add_sample(stored.get(key, {}), hour, supply.free)
            problems += _diagnose(supply, estimate_hours_left(histories[key], hour, supply.free))
        if problem := next(iter(problems), forecasts.get(device)):
            names = ", ".join(dict.fromkeys(use for use, _ in uses))
            text = f"the disk of {path} ({names}) {problem}: {_ADVICE}"
            yield NodeWarning(WarningCode.DISK_FILLING, text, subject)
    if is_recording and histories != stored:
        with suppress(OSError):  # A full disk needs no trend.
            atomic_write(config.folder.disk_history, json.dumps(histories).encode())


def _identify_disk(path: Path) -> int:
    return find_existing(path).stat().st_dev


def _measure(path: Path) -> list[Supply]:
    with suppress(OSError):
        disk = os.statvfs(find_existing(path))
        return [
            Supply("bytes", disk.f_bavail * disk.f_frsize, disk.f_blocks * disk.f_frsize),
            Supply("inodes", disk.f_favail, disk.f_files),
        ]
    return []


def _diagnose(supply: Supply, left_h: float | None) -> Iterator[str]:
    free = format_size(supply.free) if supply.unit == "bytes" else f"{supply.free:,} inodes"
    if supply.is_low:
        yield f"has only {free} free"
    elif left_h is not None:
        yield f"has {free} free, and at the present rate will be full in {format_age(left_h * 3600)}"


def _forecast(config: ClusterConfig) -> Iterator[tuple[int, str]]:
    """Yield the device number and the problem of each disk that the cluster's own growth will soon fill."""
    with suppress(OSError):  # The warnings about the backups report a directory that cannot be read.
        for disk in forecast_disks(config):
            device = _identify_disk(disk.path)
            if disk.spare_bytes < 0:
                yield device, f"lacks {format_size(-disk.spare_bytes)} for the copies that are still to be made"
            elif disk.days_left is not None and disk.days_left < _FORECAST_DAYS:
                yield device, f"will be full within {math.ceil(disk.days_left)} days, as the backups' growth shows"


def _add_sample(history: History, hour: int, free: int) -> History:
    recent = {at: value for at, value in history.items() if hour - _PERIODS * max(_HORIZONS_H) < at <= hour}
    return recent | {hour: max(free, recent.get(hour, 0))}


def _read_histories(path: Path) -> dict[str, History]:
    with suppress(OSError, ValueError, TypeError, AttributeError):
        stored = json.loads(path.read_bytes())
        return {key: {int(at): int(free) for at, free in history.items()} for key, history in stored.items()}
    return {}
