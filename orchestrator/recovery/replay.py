"""Reads the commit logs of the gateway's replicas, determines how far each can be trusted, and replays one.

This module does not depend on any particular feature of the gateway. It answers two separate questions:

    - Which records can be trusted? A log is read from the position of a copy of the database, and is trusted up to
      the first record that is missing or not authentic. Older records do not matter.
    - Are those *all* records? An old copy of a log is just as authentic as the original, so only the original head
      files can confirm where the history ends.
"""

import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime, tzinfo
from functools import partial
from itertools import islice
from operator import attrgetter
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from nodes.common.location import LogLocation
from nodes.common.platform import boot_id
from nodes.core.hash_chain import ChainHead, ChainPage, PeerCheckpoint
from nodes.core.models import Decision
from nodes.core.records import RECORDS_PAGE, LogPosition
from nodes.core.registry import decode_changes
from nodes.storage.commit_log import (
    NO_SERIAL,
    Commit,
    Fault,
    Head,
    LogDamaged,
    advance,
    find_timeline,
    list_set_aside,
    list_timelines,
    read_heads,
    read_log,
)
from nodes.storage.copy import current_totals
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.gateway_tables import CHAINED
from nodes.storage.interface import GatewayStore

_EMPTY = LogPosition()
_REMEDIES = {
    Fault.WRONG_KEY: " Pass this cluster's keys with --keys, or pass --unauthenticated if they are lost.",
    Fault.UNAUTHENTICATED: " Pass --unauthenticated only if release 1.2 was the last to run this cluster.",
}


def describe_position(head: ChainHead, at_us: int = 0) -> str:
    """Return a human-readable description of a position in the gateway's history.

    ``at_us`` is the Unix time of that position in microseconds, or 0 if the time is unknown.
    """
    when = f", {datetime.fromtimestamp(at_us // 1_000_000, UTC):%Y-%m-%d %H:%M:%S} UTC" if at_us else ""
    return f"transaction {head.last_sequence:,} (chain entry {head.number:,}{when})"


# -- the head files -------------------------------------------------------------


class Heads:
    """The head files of all replicas, which record where the gateway's history should end.

    To rule out later commits, one of the two head files is needed from every replica, because any replica may have
    been the last leader. ``key`` authenticates the head files and the logs, and is None or empty if it is lost.
    ``unauthenticated`` also admits files that the key does not authenticate, but those never overrule authentic
    files. Create this object before reading a log that is still being written.

    ``reported`` contains the head files of the replicas whose logs cannot be read here, by replica.
    """

    def __init__(
        self,
        locations: Sequence[LogLocation],
        key: bytes | None,
        *,
        unauthenticated: bool = False,
        reported: Mapping[str, Sequence[Head]] = {},
    ) -> None:
        self.locations, self.key, self.admits_unauthenticated = locations, key or b"", unauthenticated
        self.are_authenticated = not unauthenticated or any(
            read_heads(location, self.key) or _find_timeline(location.folder, self.key) for location in locations
        )
        self._found = {
            location: read_heads(location, self.key if self.are_authenticated else None) for location in locations
        }
        for replica, heads in reported.items():
            remote = LogLocation(Path(replica), Path(replica))
            self._found[remote] = dict(zip(remote.head_files, heads, strict=False))
        self._heads = {path: head for heads in self._found.values() for path, head in heads.items()}
        self.timeline = max((head.position.timeline for head in self._heads.values()), default=0)
        self.epoch = max((head.position.epoch for head in self._heads.values()), default=0)
        self.trust_version = max((head.trust_version for head in self._heads.values()), default=0)

    @property
    def entries(self) -> set[ChainHead]:
        """The chain entries that are recorded in the head files."""
        return {head.position.head for head in self._heads.values()}

    @property
    def are_from_this_boot(self) -> bool:
        """Whether the current timeline's head files are originals from the machine's current boot.

        If they were, no power failure can have lost commits that were written but not yet synced to disk.
        """
        current = [head for head in self._heads.values() if head.position.timeline == self.timeline]
        return bool(boot_id()) and {head.boot_id for head in current if head.is_original} == {boot_id()}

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
                return f"{path} shows that a restore or a recovery has started a newer timeline"
            if recorded.head.number > position.head.number:
                return f"{path} shows that the database had reached {describe_position(recorded.head)}"
            if recorded.is_after(position):
                return f"{path} shows that the database had later changes to sessions, passwords or payment files"
            if recorded.head.number and recorded.head not in known:
                return f"{path} shows that the database had a different history"
        return ""

    def explain_doubt(
        self, position: LogPosition, known: Iterable[ChainHead], *, is_database: bool = False
    ) -> str:
        """Like `find_later`, but also report that nothing confirms the end, since later commits could then exist.

        ``is_database`` says that the history is the gateway's own surviving database, on which the gateway would
        start. Copies of the head files are then sufficient.
        """
        if later := self.find_later(position, known):
            return later
        for location, heads in self._found.items():
            if not heads:
                return f"{location.folder} is missing, or has no authentic head file"
            # An original that a copy has overtaken was left behind when the gateway moved elsewhere.
            if not is_database and not any(
                head.is_original and not any(other.position.is_after(head.position) for other in heads.values())
                for head in heads.values()
            ):
                return (
                    f"nothing confirms that the history ends there: {next(iter(heads))} is a copy, was changed"
                    " later, or was written by release 1.2"
                )
        return "" if self._heads else "the commit log is missing"

    def reach(self, position: LogPosition) -> bool:
        """Return whether a head file records ``position`` or a later one."""
        return any(not position.is_after(head.position) for head in self._heads.values())


def next_timeline(heads: Heads, *positions: LogPosition) -> int:
    """Return the number for a new timeline.

    The number is based on the current time, so that it is also higher than the timelines on other hosts.
    """
    logged = (_find_timeline(location.folder, heads.key) for location in heads.locations)
    return 1 + max(time.time_ns() // 1000, heads.timeline, *logged, *(position.timeline for position in positions))


# -- the logs -------------------------------------------------------------------


class TrustedLog(Struct):
    """The trusted part of a commit log: the ``length`` commits that lead from ``copy`` to ``end``."""

    folder: Path
    copy: LogPosition
    end: LogPosition
    read: Callable[[str], Iterator[LogPosition | Commit | LogDamaged]]
    """Reads the files, and shows the progress under the given label."""
    is_authenticated: bool
    continues: bool = False
    """Whether the log contains the copy's last chain entry. Otherwise, it cannot be replayed on that copy."""
    length: int = 0
    at_us: int = 0
    """The time of the newest decision or registry change in the trusted part, or 0 if there is none."""
    known: set[ChainHead] = set()
    """The chain entries, out of those of the copy and the head files, that the history up to ``end`` includes."""
    fault: Fault | None = None
    problem: str = ""
    """The reason why the rest of the log cannot be trusted. It is empty if the whole log is trusted."""

    @property
    def is_torn(self) -> bool:
        """Whether the only untrusted part is an incomplete last record, which a crash can leave behind."""
        return self.fault is Fault.TORN

    def commits(self) -> Iterator[Commit]:
        """Read and verify the trusted commits again. Raises `LogDamaged` if they have changed since."""
        again = replace(self, continues=False, length=0)
        yield from islice(_follow(again, "replaying the commit log"), self.length)
        if self.length and (again.length, again.end) != (self.length, self.end):
            raise LogDamaged(f"the commit log in {self.folder} changed while it was read: repeat the command")

    def describe(self) -> str:
        """Return a sentence that states how far the log can be trusted, and why it cannot be trusted further."""
        if not self.continues:
            remedy = _REMEDIES.get(self.fault, "") if self.fault else ""
            return f"The commit log in {self.folder} cannot be used: {self.problem}.{remedy}"
        end = describe_position(self.end.head, self.at_us)
        if not self.problem:
            return f"The commit log in {self.folder} is intact up to {end}, where it ends."
        return f"The commit log in {self.folder} can be trusted only up to {end}: {self.problem}."

    def explain_doubt(self, heads: Heads) -> str:
        """Return why the history may have continued after ``end``, or an empty string if it provably has not."""
        if not self.continues:
            return self.problem
        if doubt := heads.explain_doubt(self.end, self.known):
            return doubt
        if self.fault and not self.is_torn and not heads.are_from_this_boot:
            return "the log continues after the damage, and a power failure may have left its head files behind"
        return ""


def examine_logs(heads: Heads, copy: LogPosition = _EMPTY) -> list[TrustedLog]:
    """Verify the part of each replica's log that follows ``copy``, and return the logs, the most advanced first.

    ``copy`` is the position of a copy of the gateway's database, by default an empty one. A log that cannot be
    used is returned with its `TrustedLog.fault`.
    """
    folders = [location.folder for location in heads.locations]
    logs = _examine_newest(heads, folders, heads.key, copy)
    if heads.admits_unauthenticated and not any(log.continues and log.end.serial != NO_SERIAL for log in logs):
        # The gateway may have set its old log aside, and lost its database before the new log was complete.
        folders = [log.folder for log in logs if log.fault in _REMEDIES] + [
            aside for folder in folders for aside in list_set_aside(folder)
        ]
        others = _examine_newest(heads, folders, None, copy)
        others = [log for log in others if not heads.are_authenticated or heads.reach(log.end)]
        logs = [log for log in logs if log.folder not in {other.folder for other in others}] + others
    newest = max(copy.timeline, heads.timeline, *(log.end.timeline for log in logs if log.continues))
    for log in logs:
        if log.continues and log.end.timeline < newest:
            log.continues, log.length, log.known, log.fault = False, 0, set(), Fault.DIVERGED
            log.problem = "it belongs to a timeline that was abandoned by a restore or a recovery"
    return sorted(logs, key=attrgetter("continues", "end.head.number", "end.serial"), reverse=True)


def examine_earlier_logs(heads: Heads, copy: LogPosition) -> list[TrustedLog]:
    """Return the logs of abandoned timelines that continue ``copy``.

    There is no way to tell whether these logs are complete. Raises OSError if a directory cannot be read.
    """
    key = heads.key if heads.are_authenticated else None
    folders = [location.folder for location in heads.locations]
    newest = max(copy.timeline, heads.timeline, *(_find_timeline(folder, key) for folder in folders))
    return [
        log
        for folder in folders
        for timeline in list_timelines(folder)
        if timeline < newest and (log := _examine(heads, folder, timeline, key, copy)).continues
    ]


def _find_timeline(folder: Path, key: bytes | None) -> int:
    with suppress(OSError):
        return find_timeline(folder, key)
    return 0


def _examine_newest(
    heads: Heads, folders: Iterable[Path], key: bytes | None, copy: LogPosition
) -> list[TrustedLog]:
    logs = []
    for folder in folders:
        with suppress(OSError):  # One replica's failed disk must not keep the other logs from being used.
            # If no timeline is authentic, reading any of them reveals the reason.
            if timeline := find_timeline(folder, key) or max(list_timelines(folder), default=0):
                logs.append(_examine(heads, folder, timeline, key, copy))
    return logs


def _examine(heads: Heads, folder: Path, timeline: int, key: bytes | None, copy: LogPosition) -> TrustedLog:
    read = partial(read_log, folder, timeline, key, copy.head.number)
    log, wanted = TrustedLog(folder, copy, LogPosition(timeline), read, key is not None), heads.entries
    try:
        for commit in _follow(log, "verifying the commit log"):
            log.known |= wanted.intersection(commit.chain.entries)
    except LogDamaged as error:
        is_forged = log.continues and error.fault in _REMEDIES
        log.fault, log.problem = Fault.DAMAGED if is_forged else error.fault, str(error)
    if log.continues:
        log.known |= {copy.head, *(entry for entry in wanted if entry.number < copy.head.number)}
    return log


def _follow(log: TrustedLog, label: str) -> Iterator[Commit]:
    """Yield the commits from the one with the copy's last chain entry on, and advance ``log`` past each of them.

    Every change that the copy lacks comes after that entry. Raises `LogDamaged` where the trusted part ends.
    """
    copy, damage = log.copy, None
    for item in log.read(label):
        if isinstance(item, LogDamaged):
            if log.continues:
                raise item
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
                    Fault.GAP,
                )
            continue
        log.at_us = _time_of(item) or log.at_us
        log.end = advance(log.end, item)
        if log.continues or copy.head in item.chain.entries:
            log.continues, log.length = True, log.length + 1
            yield item
        elif log.end.head.number >= copy.head.number:
            raise damage or LogDamaged(
                f"its history does not include {describe_position(copy.head)} of the database, so one of the two"
                " belongs to an abandoned timeline or to another cluster",
                Fault.DIVERGED,
            )
    if not log.continues:
        end = describe_position(log.end.head, log.at_us)
        raise damage or LogDamaged(f"it ends at {end}, before {describe_position(copy.head)}", Fault.BEHIND)


def _time_of(commit: Commit) -> int:
    if commit.decisions:
        return commit.decisions[-1].decided_at_us
    rows = (row for change in commit.rows if change.table == "registry_change" for row in change.rows)
    return max((change.at_us for change in decode_changes(row.record for row in rows)[0]), default=0)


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
