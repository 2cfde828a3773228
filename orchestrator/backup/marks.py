"""Compares the repository's newest history with the cluster's own (`nodes.core.history.witness`).

The gateway decides, and stops if its database lacks a record. While no gateway answers, a shipment may still add
a commit log that continues the repository's history.
"""

import re
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from nodes.common.errors import CommandError
from nodes.core.history.records import LogPosition
from nodes.core.history.witness import Mark
from nodes.storage.commit_log import LogDamaged, advance, decode_head, find_timeline, read_head, read_log
from orchestrator.backup.restic import LOG, MARK, Restic, ResticFailed, Snapshot

_TAG = re.compile(rf"{MARK}(\d+)-(\d+)-(\d+)-([0-9a-f]{{64}})-([0-9a-f]{{32}}|)")
_UNMARKED_TRIED = 3


def mark_of(position: LogPosition) -> Mark:
    """Return the mark of a position in a commit log."""
    return Mark(position.timeline, position.serial, position.head.number, position.head.hash)


def without_digest(mark: Mark) -> Mark:
    """Return the part of a mark that a commit log can confirm."""
    return replace(mark, commit_digest=b"")


def format_tag(mark: Mark) -> str:
    """Return the tag with which a snapshot carries a mark."""
    return f"{MARK}{mark.timeline}-{mark.serial}-{mark.entry}-{mark.entry_hash.hex()}-{mark.commit_digest.hex()}"


def parse_tags(snapshot: Snapshot) -> Mark | None:
    """Return the mark in a snapshot's tags. Releases before 5.0 wrote none."""
    for match in filter(None, map(_TAG.fullmatch, snapshot.tags)):
        return Mark(int(match[1]), int(match[2]), int(match[3]), bytes.fromhex(match[4]), bytes.fromhex(match[5]))
    return None


def find_mark(restic: Restic, snapshots: Sequence[Snapshot], host: str) -> Mark | None:
    """Return the newest mark of ``host``, or None if it has shipped no history. Raises `CommandError`."""
    telling = [it for it in reversed(snapshots) if it.host == host and (LOG in it.tags or parse_tags(it))]
    for snapshot in telling[:_UNMARKED_TRIED]:
        if mark := parse_tags(snapshot) or _read_head_files(restic, snapshot):
            return mark
    if telling:
        raise ResticFailed("dump", "the newest snapshots of the commit log have no readable head file")
    return None


def _read_head_files(restic: Restic, snapshot: Snapshot) -> Mark | None:
    marks = []
    for name in snapshot.names:
        with suppress(ResticFailed):
            # The repository's encryption authenticates the file, whose own key a restore may have taken back.
            if head := decode_head(restic.run("dump", "--no-lock", snapshot.id, f"/{name}/head").encode(), None):
                marks.append(mark_of(head.position))
    return max(marks, key=lambda mark: (mark.timeline, mark.serial, mark.entry), default=None)


def require_continued(logs: Sequence[Path], key: bytes, mark: Mark, *, was_sent: bool) -> None:
    """Raise `CommandError` unless a log continues ``mark``. ``was_sent`` says that this directory remembers it."""
    for folder in logs:
        with suppress(OSError):  # Another replica's log may do.
            if _continues(folder, key, without_digest(mark), was_sent=was_sent):
                return
    raise CommandError(
        "nothing was shipped, because the commit log lacks records that the repository has, and no gateway is"
        " running to compare them with its database: start the cluster, and follow `cluster status`"
    )


def _continues(folder: Path, key: bytes, mark: Mark, *, was_sent: bool) -> bool:
    if (timeline := find_timeline(folder, key)) != mark.timeline:
        return timeline > mark.timeline
    if (head := read_head(folder / "head", key)) and mark_of(head.position) == mark:
        return True
    end, has_entry = None, not mark.entry
    for item in read_log(folder, timeline, key, mark.entry):
        if isinstance(item, LogPosition):
            is_pruned = end is None and item.head.number > mark.entry
            end, entries, has_entry = item, [item.head], has_entry or (is_pruned and was_sent)
        elif end and not isinstance(item, LogDamaged):
            end, entries = advance(end, item), [*item.chain.entries]
        else:
            continue
        has_entry = has_entry or any(entry.hash == mark.entry_hash for entry in entries)
    return has_entry and end is not None and end.serial >= mark.serial
