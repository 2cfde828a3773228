"""Reads the commit logs of the gateway's replicas, determines how far each can be trusted, and replays one.

A log is read from the position of a copy of the database, and is trusted up to the first record that is missing or
not authentic. Older records do not matter. An old copy of a log is just as authentic as the original, so this
module can find evidence that records are missing, but cannot rule that out.

A gateway that is restarted on empty volumes begins a *blank* timeline, which has no chain entry. Although that
timeline is the newest, its log and its head files say nothing about the history, and are ignored.
"""

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import tzinfo
from functools import partial
from itertools import islice
from operator import attrgetter
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from nodes.common.location import LogLocation
from nodes.core.history.hash_chain import ChainHead, ChainPage, PeerCheckpoint
from nodes.core.history.records import RECORDS_PAGE, LogPosition
from nodes.core.models import Decision
from nodes.storage.commit_log import (
    NO_SERIAL,
    Commit,
    Head,
    LogDamaged,
    LogFault,
    advance,
    find_timeline,
    list_set_aside,
    list_timelines,
    read_heads,
    read_log,
    read_starts,
)
from nodes.storage.copy import current_totals
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.gateway_tables import CHAINED
from nodes.storage.interface import GatewayStore

_EMPTY = LogPosition()
_KEY_REMEDY = " Pass this cluster's keys with --keys, or pass --unauthenticated if they are lost."


def describe_position(head: ChainHead) -> str:
    """Return a human-readable description of a position in the gateway's history."""
    return f"transaction {head.last_sequence:,} (chain entry {head.number:,})"


# -- the head files -------------------------------------------------------------


class Heads:
    """The head files of the replicas' logs, which record how far the gateway's history has reached.

    ``key`` authenticates the head files and the logs, and is None or empty if it is lost. ``unauthenticated`` also
    admits files that the key does not authenticate, but those never overrule authentic files. ``replicas`` is the
    number of the gateway's processes, if ``locations`` lacks some. Create this object before reading a log that is
    still being written.
    """

    def __init__(
        self,
        locations: Sequence[LogLocation],
        key: bytes | None,
        *,
        unauthenticated: bool = False,
        replicas: int = 1,
    ) -> None:
        self.locations, self.key, self.admits_unauthenticated = locations, key or b"", unauthenticated
        found = _read_all_heads(locations, self.key)
        self.are_authenticated = (
            not unauthenticated
            or any(head.position.head.number for head in found.values())
            or any(_find_used_timeline(location.folder, self.key) for location in locations)
        )
        logged = [_find_timeline(location.folder, self.key) for location in locations]
        self.last_begun = max([0, *logged, *(head.position.timeline for head in found.values())])
        """The newest authentic timeline, even if it is blank. The gateway refuses a database on an older one."""
        found = found if self.are_authenticated else _read_all_heads(locations, None)
        self._heads = {path: head for path, head in found.items() if head.position.head.number}
        self.timeline = max((head.position.timeline for head in self._heads.values()), default=0)
        self.are_in_place = (
            len(locations) >= replicas
            and self.timeline >= self.last_begun
            and all(location.head_files[1] in self._heads for location in locations)
        )
        """Whether every replica's second head file has survived. Those files are not shipped with a log."""
        self.epoch = max((head.position.epoch for head in self._heads.values()), default=0)
        self.trust_version = max((head.trust_version for head in self._heads.values()), default=0)

    @property
    def entries(self) -> set[ChainHead]:
        """The chain entries that are recorded in the head files."""
        return {head.position.head for head in self._heads.values()}

    @property
    def newest_entry(self) -> int:
        """The highest number of the `entries`, or 0 if there are none."""
        return max((entry.number for entry in self.entries), default=0)

    def describe_missing_logs(self) -> str:
        """Return a sentence that reports that no commit log was found, and where it was expected."""
        folders = " or ".join(str(location.folder) for location in self.locations)
        return f"There is no commit log in {folders}." if folders else "There is no commit log."

    def find_later(self, position: LogPosition, known: Iterable[ChainHead]) -> str:
        """Describe the evidence that a history is missing a commit, or return an empty string if there is none.

        The history ends at ``position``. ``known`` lists the members of `entries` that the history contains.
        """
        known = {*known, position.head}
        for path, head in self._heads.items():
            recorded = head.position
            if recorded.timeline < position.timeline:
                continue
            if recorded.timeline > position.timeline > 0:
                return f"{path} shows that a recovery has started a newer timeline"
            if recorded.head.number > position.head.number:
                return f"{path} shows that the database had reached {describe_position(recorded.head)}"
            if recorded.is_after(position):
                return f"{path} shows that the database had later changes, such as logins or webhook endpoints"
            if recorded.head.number and recorded.head not in known:
                return f"{path} shows that the database had a different history"
        return ""

    def reach(self, position: LogPosition) -> bool:
        """Return whether a head file records ``position`` or a later one."""
        return any(not position.is_after(head.position) for head in self._heads.values())


def _read_all_heads(locations: Sequence[LogLocation], key: bytes | None) -> dict[Path, Head]:
    return {path: head for location in locations for path, head in read_heads(location, key).items()}


def next_timeline(heads: Heads, *positions: LogPosition, goes_back: bool = False) -> int:
    """Return the number for a new timeline.

    The number is based on the current time, so that it is also higher than the timelines on other hosts. It is
    odd only if the timeline ``goes_back`` in time, so every proof that the gateway issues on it attests to that.
    """
    known = heads.timeline, heads.last_begun, *(position.timeline for position in positions)
    return 2 * (max(time.time_ns() // 1000, *known) // 2 + 1) + goes_back


# -- the logs -------------------------------------------------------------------


class TrustedLog(Struct):
    """The trusted part of a commit log: the ``length`` commits that lead from ``copy`` to ``end``."""

    folder: Path
    copy: LogPosition
    end: LogPosition
    read: Callable[[str], Iterator[LogPosition | Commit | LogDamaged]]
    """Reads the files, and shows the progress under the given label."""
    continues: bool = False
    """Whether the log contains the copy's last chain entry. Otherwise, it cannot be replayed on that copy."""
    length: int = 0
    known: set[ChainHead] = set()
    """The chain entries, out of those of the copy and the head files, that the history up to ``end`` includes."""
    fault: LogFault | None = None
    problem: str = ""
    """The reason why the rest of the log cannot be trusted. It is empty if the whole log is trusted."""

    def commits(self) -> Iterator[Commit]:
        """Read and verify the trusted commits again. Raises `LogDamaged` if they have changed since."""
        again = replace(self, continues=False, length=0)
        yield from islice(_follow(again, "replaying the commit log"), self.length)
        if self.length and (again.length, again.end) != (self.length, self.end):
            raise LogDamaged(f"the commit log in {self.folder} changed while it was read: repeat the command")

    def describe(self) -> str:
        """Return a sentence that states how far the log can be trusted, and why it cannot be trusted further."""
        if not self.continues:
            remedy = _KEY_REMEDY if self.fault is LogFault.WRONG_KEY else ""
            return f"The commit log in {self.folder} cannot be used: {self.problem}.{remedy}"
        end = describe_position(self.end.head)
        if self.fault is None:
            return f"The commit log in {self.folder} ends at {end}."
        if self.fault is LogFault.TORN:
            return f"The commit log in {self.folder} ends at {end}, with a torn record, as after a power failure."
        return f"The commit log in {self.folder} can be trusted only up to {end}: {self.problem}."


def examine_logs(heads: Heads, copy: LogPosition = _EMPTY) -> list[TrustedLog]:
    """Verify the part of each replica's log that follows ``copy``, and return the logs, the most advanced first.

    ``copy`` is the position of a copy of the gateway's database, by default an empty one. A log that cannot be
    used is returned with its `TrustedLog.fault`.
    """
    folders = [location.folder for location in heads.locations]
    logs = _examine_newest(heads, folders, heads.key, copy)
    if heads.admits_unauthenticated and not any(log.continues and log.end.serial != NO_SERIAL for log in logs):
        # The gateway may have set its old log aside, and lost its database before the new log was complete.
        folders = [log.folder for log in logs if log.fault is LogFault.WRONG_KEY] + [
            aside for folder in folders for aside in list_set_aside(folder)
        ]
        others = _examine_newest(heads, folders, None, copy)
        others = [log for log in others if not heads.are_authenticated or heads.reach(log.end)]
        logs = [log for log in logs if log.folder not in {other.folder for other in others}] + others
    newest = max(copy.timeline, heads.timeline, *(log.end.timeline for log in logs if log.continues))
    for log in logs:
        if log.continues and log.end.timeline < newest:
            log.continues, log.length, log.known, log.fault = False, 0, set(), LogFault.DIVERGED
            log.problem = "it belongs to a timeline that was abandoned by a recovery"
    return sorted(logs, key=attrgetter("continues", "end.head.number", "end.serial"), reverse=True)


def _find_timeline(folder: Path, key: bytes | None) -> int:
    with suppress(OSError):
        return find_timeline(folder, key)
    return 0


def _find_used_timeline(folder: Path, key: bytes | None) -> int:
    """Return the newest authentic timeline that is not blank, or else 0."""
    with suppress(OSError):
        for timeline in reversed(list_timelines(folder)):
            if any(read_starts(folder, timeline, key)) and not _is_blank(folder, timeline, key):
                return timeline
    return 0


def _is_blank(folder: Path, timeline: int, key: bytes | None) -> bool:
    """Only a complete snapshot tells a blank timeline from one that the gateway has just begun to write."""
    end = LogPosition(timeline, NO_SERIAL)
    for item in read_log(folder, timeline, key):
        if isinstance(item, LogDamaged):
            return False
        end = item if isinstance(item, LogPosition) else advance(end, item)
        if end.head.number:
            return False
    return end.serial != NO_SERIAL


def _examine_newest(
    heads: Heads, folders: Iterable[Path], key: bytes | None, copy: LogPosition
) -> list[TrustedLog]:
    logs = []
    for folder in folders:
        with suppress(OSError):  # One replica's failed disk must not keep the other logs from being used.
            # If no timeline is authentic, reading any of them reveals the reason.
            others = (each for each in reversed(list_timelines(folder)) if not _is_blank(folder, each, key))
            if timeline := _find_used_timeline(folder, key) or next(others, 0):
                logs.append(_examine(heads, folder, timeline, key, copy))
    return logs


def _examine(heads: Heads, folder: Path, timeline: int, key: bytes | None, copy: LogPosition) -> TrustedLog:
    read = partial(read_log, folder, timeline, key, copy.head.number)
    log, wanted = TrustedLog(folder, copy, LogPosition(timeline), read), heads.entries
    try:
        for commit in _follow(log, "verifying the commit log"):
            log.known |= wanted.intersection(commit.chain.entries)
    except LogDamaged as error:
        is_forged = log.continues and error.fault is LogFault.WRONG_KEY
        log.fault, log.problem = LogFault.DAMAGED if is_forged else error.fault, str(error)
    if log.continues:
        log.known |= {copy.head, *(entry for entry in wanted if entry.number < copy.head.number)}
    return log


def _follow(log: TrustedLog, label: str) -> Iterator[Commit]:
    """Yield the commits from the one with the copy's last chain entry on, and advance ``log`` past each of them.

    Every change that the copy lacks comes after that entry. Raises `LogDamaged` where the trusted part ends.
    """
    copy, damage, items = log.copy, None, log.read(label)
    for item in items:
        if isinstance(item, LogDamaged):
            if log.continues:
                # A power failure can leave any bytes after the last synced record.
                is_last = item.is_in_current_segment and all(isinstance(later, LogDamaged) for later in items)
                raise LogDamaged(str(item), LogFault.TORN) if is_last else item
            damage = damage or item
            continue
        if isinstance(item, LogPosition):
            # The missing records may have ended a session that the copy has. A backup (serial 0) has none.
            log.end, is_late = item, 0 < copy.serial < item.serial or (not copy.head.number and item.serial >= 0)
            log.continues = item.head == copy.head and not is_late and not damage
            if not log.continues and item.head.number >= copy.head.number:
                raise damage or LogDamaged(
                    f"its segments up to {describe_position(item.head)} are missing, so it needs a backup that"
                    f" reaches that far, but the records before the gap end at {describe_position(copy.head)}",
                    LogFault.GAP,
                )
            continue
        log.end = advance(log.end, item)
        if log.continues or copy.head in item.chain.entries:
            log.continues, log.length = True, log.length + 1
            yield item
        elif log.end.head.number >= copy.head.number:
            raise damage or LogDamaged(
                f"its history does not include {describe_position(copy.head)} of the database, so one of the two"
                " belongs to an abandoned timeline or to another cluster",
                LogFault.DIVERGED,
            )
    if not log.continues:
        end = describe_position(log.end.head)
        raise damage or LogDamaged(f"it ends at {end}, before {describe_position(copy.head)}", LogFault.BEHIND)


# -- replaying ------------------------------------------------------------------


async def replay_log(log: TrustedLog, store: GatewayStore, time_zone: tzinfo) -> None:
    """Commit the trusted part of a log to ``store``.

    The store must be empty, or contain a copy of the database that the log continues. Changes to unchained tables
    are reapplied even if the copy already contains them, because doing so gives the same result.
    """
    head, totals, epoch = await store.chain_head(), await current_totals(store, time_zone), 0
    for changes in _batches(log.commits(), head):
        await store.commit(changes)
        totals.replay(changes.decisions, time_zone)
        epoch = max([epoch, *(decision.epoch for decision in changes.decisions)])
    await store.commit(GatewayChanges(totals=totals))
    await raise_epoch(store, epoch)


async def raise_epoch(store: GatewayStore, epoch: int) -> int:
    """Raise the epoch of ``store`` to at least ``epoch``, and return the resulting epoch."""
    stored = (await store.tables.position()).epoch
    return stored if stored >= epoch else await store.begin_epoch(at_least=epoch)


def _batches(commits: Iterable[Commit], after: ChainHead) -> Iterator[GatewayChanges]:
    """Skip everything up to the chain entry ``after``, and merge commits of payments to save fsyncs."""
    decisions: list[Decision] = []
    entries: list[ChainHead] = []
    checkpoints: list[tuple[int, PeerCheckpoint]] = []
    for commit in commits:
        decisions += [decision for decision in commit.decisions if decision.sequence > after.last_sequence]
        entries += [entry for entry in commit.chain.entries if entry.number > after.number]
        checkpoints += [pair for pair in commit.chain.checkpoints if pair[0] > after.number]
        rows = [
            replace(change, rows=[row for row in change.rows if row.entry > after.number])
            if change.table in CHAINED
            else change
            for change in commit.rows
        ]
        if rows or len(decisions) + len(entries) >= RECORDS_PAGE:
            yield GatewayChanges(decisions, chain=ChainPage(entries, checkpoints), rows=rows)
            decisions, entries, checkpoints = [], [], []
    yield GatewayChanges(decisions, chain=ChainPage(entries, checkpoints))
