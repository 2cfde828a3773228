"""Deletes the segments of a commit log (`nodes.storage.commit_log`) that no backup needs.

`cluster backup --keep` derives a `Horizon` from the backups that stay. It applies the horizon to the logs on its
own host, and has the gateway store it in a note, from which every replica applies it to its own log.
"""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from msgspec import DecodeError, Struct, json

from nodes.common.platform import fsync_directory
from nodes.core.history.records import LogPosition
from nodes.storage.commit_log import NO_SERIAL, list_timelines, read_starts
from nodes.telemetry import archives

HORIZON_NOTE = "commit log horizon"
"""The name of the registry note that contains the newest `Horizon` as JSON."""


class Horizon(Struct, frozen=True):
    """How far back the kept backups reach."""

    timeline: int
    """The timeline of the newest backup. The horizon is void on any other, where entry numbers may be reused."""
    oldest_entry: int
    """The lowest number of a chain entry at which a backup ends."""
    oldest_timeline: int
    """The lowest timeline of a backup, or 0 if a backup does not record its timeline."""


def decode_horizon(note: str) -> Horizon | None:
    """Return the horizon in the `HORIZON_NOTE`, or None if it contains none."""
    with suppress(DecodeError):
        return json.decode(note, type=Horizon)
    return None


def delete_oldest_segment(folder: Path, key: bytes, horizon: Horizon, end: LogPosition) -> int | None:
    """Delete the oldest segment before ``horizon``, and return its size in bytes, or None if there is none.

    ``end`` is the end of the log's newest timeline, and nothing is deleted until that timeline is complete. Files
    that ``key`` does not authenticate always stay. The log may be written meanwhile. Raises OSError.
    """
    if end.timeline != horizon.timeline or end.serial == NO_SERIAL:
        return None
    if not (segment := next(_find_unneeded(folder, key, horizon), None)):
        return None
    size_bytes = archives.delete(segment)
    fsync_directory(folder)  # If a power failure undid this deletion but not the next, the log would have a gap.
    return size_bytes


def _find_unneeded(folder: Path, key: bytes, horizon: Horizon) -> Iterator[Path]:
    for timeline in list_timelines(folder):
        if timeline < min(horizon.oldest_timeline, horizon.timeline):
            yield from (segment for segment, _ in read_starts(folder, timeline, key))
    segments = read_starts(folder, horizon.timeline, key)
    if oldest := next(segments, None):
        segment, start = oldest
        # A log that was copied during a rotation contains one segment under two names.
        following = next((later for _, later in segments if later.is_after(start)), None)
        # A replay begins at the backup's last entry itself, because changes outside the chain may follow it.
        if following and following.head.number < horizon.oldest_entry:
            yield segment
