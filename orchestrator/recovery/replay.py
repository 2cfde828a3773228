"""Reads the commit logs of the gateway's replicas, determines how far each can be trusted, and replays one.

This module does not depend on any particular feature of the gateway. A log is trusted up to the first of these
points:

    - a record with an incorrect checksum, or a missing segment
    - a record that does not match the hash chain
    - the last chain entry that a bank's checkpoint confirms, if a later checkpoint contradicts the log or if the
      log belongs to an abandoned timeline

The trusted part of a log is not necessarily the *whole* history. To answer that question, the log is compared with
the head files, which record how far the database had progressed.
"""

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import UTC, datetime, tzinfo
from heapq import merge
from itertools import islice
from operator import attrgetter, itemgetter
from pathlib import Path

from msgspec import DecodeError, Struct, json
from msgspec.structs import replace

from nodes.common.location import LogLocation
from nodes.common.platform import boot_id
from nodes.core.hash_chain import ChainHead, ChainPage, EntryContent, PeerCheckpoint, check_entry
from nodes.core.models import Decision
from nodes.core.records import GATEWAY, RECORDS_PAGE, BankRecords, LogPosition, Recovery
from nodes.core.registry import RegistryChange, UserRow, check_users
from nodes.core.settlement import Window
from nodes.storage.commit_log import (
    Commit,
    LogDamaged,
    advance,
    find_timeline,
    list_segments,
    list_timelines,
    read_heads,
    read_log,
)
from nodes.storage.gateway_changes import GatewayChanges
from nodes.storage.gateway_tables import CHAINED
from nodes.storage.interface import GatewayStore
from nodes.storage.verify import Action


def describe_position(head: ChainHead, at_us: int = 0) -> str:
    """Return a human-readable description of a position in the gateway's history.

    ``at_us`` is the Unix time of that position in microseconds, or 0 if the time is unknown.
    """
    when = f", {datetime.fromtimestamp(at_us // 1_000_000, UTC):%Y-%m-%d %H:%M:%S} UTC" if at_us else ""
    return f"transaction {head.last_sequence:,} (chain entry {head.number:,}{when})"


# -- the head files -------------------------------------------------------------


class Heads:
    """The head files of all replicas, which record where the gateway's history should end.

    To rule out later commits, a head file is needed from every replica, because any replica may have been the last
    leader.
    """

    def __init__(self, locations: Sequence[LogLocation]) -> None:
        self.locations = locations
        found = {location: read_heads(location) for location in locations}
        self._heads = {path: head for heads in found.values() for path, head in heads.items()}
        self._missing = [location.folder for location in locations if not found[location]]
        self.timeline = max((head.position.timeline for head in self._heads.values()), default=0)
        self.epoch = max((head.position.epoch for head in self._heads.values()), default=0)

    @property
    def entries(self) -> set[ChainHead]:
        """The chain entries that are recorded in the head files."""
        return {head.position.head for head in self._heads.values()}

    @property
    def are_from_this_boot(self) -> bool:
        """Whether the current timeline's head files were all written since the machine last booted.

        If they were, no power failure can have lost commits that were written but not yet synced to disk.
        """
        current = [head for head in self._heads.values() if head.position.timeline == self.timeline]
        return bool(boot_id()) and all(head.boot_id == boot_id() for head in current)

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

    def explain_doubt(self, position: LogPosition, known: Iterable[ChainHead]) -> str:
        """Like `find_later`, but also report a missing head file, since later commits could then exist."""
        if later := self.find_later(position, known):
            return later
        if self._missing or not self._heads:
            return f"{self._missing[0] if self._missing else 'the commit log'} is missing, or has no head file"
        return ""


def next_timeline(heads: Heads, *positions: LogPosition) -> int:
    """Return the number for a new timeline.

    The number is based on the current time, so that it is also higher than the timelines on other hosts.
    """
    logged = (find_timeline(location.folder) for location in heads.locations)
    return 1 + max(time.time_ns() // 1000, heads.timeline, *logged, *(position.timeline for position in positions))


# -- the logs -------------------------------------------------------------------


class TrustedLog(Struct):
    """The trusted part of a commit log.

    It consists of the first ``length`` commits in ``segments``, and runs from position ``start`` to ``end``.
    """

    folder: Path
    segments: Sequence[Path]
    start: LogPosition
    end: LogPosition
    length: int = 0
    at_us: int = 0
    """The time of the newest decision or registry change in the trusted part, or 0 if there is none."""
    known: set[ChainHead] = set()
    """The chain entries that the caller asked about and that the trusted part contains."""
    confirmed: ChainHead | None = None
    """The last chain entry that a bank's checkpoint confirms."""
    problem: str = ""
    """The reason why the rest of the log cannot be trusted. It is empty if the whole log is trusted."""
    is_torn: bool = False
    """Whether the only untrusted part is an incomplete last record, which a crash can leave behind."""

    def commits(self) -> Iterator[Commit]:
        """Read the trusted commits again. Raises `LogDamaged` if the files have changed since."""
        found = (item for item in read_log(self.segments, "replaying the commit log") if isinstance(item, Commit))
        return islice(found, self.length)

    def describe(self) -> str:
        """Return a sentence that states how far the log can be trusted, and why it cannot be trusted further."""
        if not self.length:
            problem = self.problem or "it contains no commits"
            return f"The commit log in {self.folder} cannot be used: {problem}."
        end = describe_position(self.end.head, self.at_us)
        if not self.problem:
            return f"The commit log in {self.folder} is intact up to {end}, where it ends."
        return f"The commit log in {self.folder} can be trusted only up to {end}: {self.problem}."


def examine_logs(
    heads: Heads, newest_timeline: int, asked: Iterable[ChainHead], banks: Sequence[BankRecords]
) -> list[TrustedLog]:
    """Verify the newest timeline in each directory, and return the logs, the most advanced first.

    ``newest_timeline`` is the timeline of the existing database, if there is one. Each result reports in ``known``
    which chain entries the log contains, out of the entries in ``asked`` and in the head files. Raises OSError if
    a directory cannot be read.
    """
    timelines = _newest_timelines(heads)
    newest, wanted = max(newest_timeline, heads.timeline, *timelines.values(), 0), {*asked, *heads.entries}
    return _furthest_first(
        _examine(folder, timeline, wanted, banks, is_abandoned=timeline < newest)
        for folder, timeline in timelines.items()
    )


def examine_later_logs(heads: Heads, backup: ChainHead, before: set[ChainHead]) -> list[TrustedLog]:
    """Like `examine_logs`, but for a restore, which needs only the history after the backup.

    ``backup`` is the backup's last chain entry, and ``before`` contains the chain entries of interest that are
    part of the backup. A log that contains ``backup`` is verified only from the segment that holds that entry,
    because the entry's hash covers all earlier history, including ``before``. Any other log is verified from its
    beginning.
    """
    logs, wanted = [], {backup, *before, *heads.entries}
    for folder, timeline in _newest_timelines(heads).items():
        if log := _verify_after(folder, timeline, wanted, backup):
            log.known |= before
        logs.append(log or _verify(folder, timeline, wanted))
    return _furthest_first(logs)


def examine_earlier_logs(heads: Heads, backup: ChainHead) -> list[TrustedLog]:
    """Return the logs of older timelines that contain ``backup``, the last chain entry of a backup.

    Each log is read from that entry onwards. There is no way to tell whether these logs are complete. Raises
    OSError if a directory cannot be read.
    """
    return [
        log
        for location in heads.locations
        for timeline in list_timelines(location.folder)[:-1]
        if (log := _verify_after(location.folder, timeline, {backup}, backup))
    ]


def _newest_timelines(heads: Heads) -> dict[Path, int]:
    folders = (location.folder for location in heads.locations)
    return {folder: timeline for folder in folders if (timeline := find_timeline(folder))}


def _furthest_first(logs: Iterable[TrustedLog]) -> list[TrustedLog]:
    return sorted(logs, key=attrgetter("end.timeline", "end.head.number", "end.serial"), reverse=True)


def _examine(
    folder: Path, timeline: int, wanted: set[ChainHead], banks: Sequence[BankRecords], *, is_abandoned: bool
) -> TrustedLog:
    checkpoints = _Checkpoints(banks)
    log = _verify(folder, timeline, wanted, on_entry=checkpoints.compare)
    log.confirmed = checkpoints.confirmed
    if checkpoints.contradiction and checkpoints.confirmed:
        problem = (
            f"{checkpoints.contradiction}, so the rest of the log was edited or belongs to an abandoned timeline"
        )
    elif checkpoints.contradiction:
        problem = "no bank has seen any of its history, so it was edited or belongs to another cluster"
    elif is_abandoned:
        problem = "it belongs to another cluster, or to a timeline that was abandoned by a restore or a recovery"
    elif checkpoints.has_more() and not checkpoints.confirmed and not log.start.head.number:
        problem = f"{log.problem or 'it ends early'}, and no bank confirms that it belongs to this cluster"
    else:
        return log
    until = log.confirmed.number if log.confirmed else 0
    log = _verify(folder, timeline, wanted, until=until)
    log.confirmed, log.problem, log.is_torn = checkpoints.confirmed, problem, False
    return log


class _Checkpoints:
    """Compares a hash chain, entry by entry, with the checkpoints that the banks have of it.

    A hash covers all earlier entries, so a match confirms everything before it.
    """

    def __init__(self, banks: Sequence[BankRecords]) -> None:
        self.confirmed: ChainHead | None = None
        """The last entry that a checkpoint has matched."""
        self.contradiction = ""
        """The first mismatch after that entry."""
        self._remaining = merge(*map(self._checkpoints_of, banks), key=itemgetter(0))
        self._next = next(self._remaining, None)

    @staticmethod
    def _checkpoints_of(bank: BankRecords) -> Iterator[tuple[int, str, bytes]]:
        found = (checkpoint for _, checkpoint in bank.chain.checkpoints() if checkpoint.node == GATEWAY)
        return ((checkpoint.number, bank.name, checkpoint.hash) for checkpoint in found if checkpoint.number)

    def has_more(self) -> bool:
        return self._next is not None

    def compare(self, entry: ChainHead, recovery: Recovery | None) -> None:
        if recovery and recovery.node == GATEWAY:  # It supersedes the earlier checkpoints.
            self.contradiction = ""
        while self._next is not None and self._next[0] <= entry.number:
            (number, bank, hash_), self._next = self._next, next(self._remaining, None)
            if number == entry.number and hash_ == entry.hash:
                self.confirmed, self.contradiction = entry, ""
            elif number == entry.number and entry != self.confirmed:
                self.contradiction = self.contradiction or (
                    f"{bank} has seen a different version of chain entry {number:,}"
                )


def _verify_after(folder: Path, timeline: int, wanted: set[ChainHead], first: ChainHead) -> TrustedLog | None:
    """Verify a log from the segment with the entry ``first``. Return None if the log does not contain it."""
    log = _verify(folder, timeline, wanted, first=first)
    return log if first in log.known else None


def _verify(
    folder: Path,
    timeline: int,
    wanted: set[ChainHead],
    *,
    on_entry: Callable[[ChainHead, Recovery | None], None] = lambda _entry, _recovery: None,
    first: ChainHead | None = None,
    until: int | None = None,
) -> TrustedLog:
    """Read a log up to its first damage, or up to the last commit that ends at or before the entry ``until``.

    If ``first``, which must be among ``wanted``, is given, this skips the segments before that entry, and stops
    as soon as the log has passed the entry's number without containing the entry.
    """
    segments = list_segments(folder, timeline, first.number if first else 0)
    log = TrustedLog(folder, segments, LogPosition(timeline), LogPosition(timeline))
    try:
        for item in read_log(segments, "verifying the commit log"):
            if isinstance(item, LogPosition):
                log.start = log.end = item
                log.known = wanted & {item.head}
                on_entry(item.head, None)
                continue
            if first and log.end.head.number >= first.number and first not in log.known:
                break
            end = advance(log.end, item)
            if until is not None and (end.head.number > until or log.end.head.number == until):
                break
            actions = _verify_commit(item, log.end.head)
            for entry in item.chain.entries:
                on_entry(
                    entry,
                    next((each for each in actions.get(entry.number, ()) if isinstance(each, Recovery)), None),
                )
            log.known |= wanted.intersection(item.chain.entries)
            times = [
                each.at_us for found in actions.values() for each in found if isinstance(each, RegistryChange)
            ]
            log.at_us = item.decisions[-1].decided_at_us if item.decisions else max(times, default=log.at_us)
            log.end, log.length = end, log.length + 1
    except LogDamaged as error:
        log.problem, log.is_torn = str(error), error.is_torn
    return log


def _verify_commit(commit: Commit, previous: ChainHead) -> dict[int, list[Action]]:
    """Recompute the hashes of a commit, and return its operator actions by entry. Raises `LogDamaged`."""
    try:
        actions, users = _read_actions(commit)
    except DecodeError as error:
        raise LogDamaged(f"the record after {describe_position(previous)} was edited ({error})") from error
    changes = [action for found in actions.values() for action in found if isinstance(action, RegistryChange)]
    errors, start = list(check_users(changes, users)), previous.last_sequence
    checkpoints: dict[int, list[PeerCheckpoint]] = {}
    for number, checkpoint in commit.chain.checkpoints:
        checkpoints.setdefault(number, []).append(checkpoint)
    for entry in commit.chain.entries:
        found = actions.get(entry.number, [])
        content = EntryContent(
            commit.decisions[previous.last_sequence - start : entry.last_sequence - start],
            checkpoints.get(entry.number, ()),
            sorted(action.action for action in found),
            next((action.follows for action in found if isinstance(action, Recovery)), None),
        )
        errors += filter(None, [check_entry(previous, entry, content)])
        previous = entry
    numbers = {entry.number for entry in commit.chain.entries}
    if start + len(commit.decisions) != previous.last_sequence or not numbers.issuperset([*actions, *checkpoints]):
        errors.append("the hash chain does not cover all of the next record")
    if errors:
        raise LogDamaged(f"it was edited: {errors[0]}")
    return actions


def _read_actions(commit: Commit) -> tuple[dict[int, list[Action]], list[UserRow]]:
    """Return the operator actions of a commit by entry, and its users' records. Raises `DecodeError`."""
    actions: dict[int, list[Action]] = {}
    users: list[UserRow] = []
    encoded = {"settlement_window": Window, "registry_change": RegistryChange}
    for change in commit.rows:
        if change.table == "user_record":
            users += change.rows
        elif change.table in CHAINED:
            for row in change.rows:
                action = json.decode(row.record, type=encoded[change.table]) if change.table in encoded else row
                actions.setdefault(row.entry, []).append(action)
    return actions, users


# -- replaying ------------------------------------------------------------------


async def replay_log(log: TrustedLog, store: GatewayStore, time_zone: tzinfo) -> None:
    """Commit the trusted part of a log to ``store``.

    The store must be empty, or contain a copy of the database that the log continues. Changes to unchained tables
    are reapplied even if the copy already contains them, because doing so gives the same result.
    """
    head, totals, epoch = await store.chain_head(), await store.totals(), 0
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
