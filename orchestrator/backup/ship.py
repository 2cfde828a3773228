"""Implements `cluster ship`, which copies the backups and the commit log to a restic repository.

A snapshot contains either all local backups or all local commit logs, so the newest snapshot of each kind is all
that a recovery needs, unless it goes back further in time. A snapshot's tags name its kind, its timeline and its
serial number, and its host names the cluster directory.

- A repository is created only if this cluster has never seen one at that address.
- The repository belongs to the directory that made the newest snapshot, and no other directory writes to it.
- The owner makes a snapshot at least every `_HEARTBEAT_S`. A recovered cluster therefore takes over once the owner
  has been silent since the recovery and for `_SILENCE_S`, which never happens to a copy of a running cluster.
- No shipment buries a history that the cluster has lost. Each snapshot carries a mark of how far the history had
  reached, and the newest mark is compared with the gateway's database first (`orchestrator.backup.marks`).
- A daily check reads a share of the data. It never gets past a damaged share, so its warning lasts as long as the
  damage, and no snapshot is deleted meanwhile.
- The gateway is told how far a recovery from the repository would reach, because payout files wait for that.
  It is told nothing about a repository that would be lost together with this machine.
"""

import json
import socket
import time
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from hashlib import sha256
from itertools import batched
from operator import attrgetter
from pathlib import Path
from typing import NamedTuple

from msgspec import structs

from interbank import ClientError
from interbank.v1 import payout_pb2 as pb
from nodes.common.errors import CommandError
from nodes.common.hung_disk import within_timeout
from nodes.common.lock import file_lock, is_held
from nodes.control.client import is_responding
from nodes.core.history.witness import GONE_BACK, REMEDY, Mark
from nodes.core.process_names import GATEWAY
from nodes.recovery.manifest import Backup, find_backups
from nodes.recovery.replay import Heads
from nodes.storage.commit_log import NO_SERIAL, list_timelines, read_end
from nodes.telemetry.warning_codes import NEW_DISK_ADVICE
from orchestrator.admin.client import connect_gateway
from orchestrator.admin.storage.recovery_risks import (
    explain_unknown_address,
    explain_unusable_repository,
    list_recovery_risks,
)
from orchestrator.backup import marks
from orchestrator.backup.log_gap import explain_gap, locate_logs
from orchestrator.backup.restic import (
    BACKUP,
    LOG,
    SERIAL,
    TRANSFER_TIMEOUT_S,
    RepositoryMissing,
    Restic,
    ResticFailed,
    Snapshot,
    SnapshotIncomplete,
    find_newest,
)
from orchestrator.backup.thinning import select_expired
from orchestrator.config.applied_settings import copy_settings_to_logs
from orchestrator.config.paths import ClusterFolder
from orchestrator.config.topology import ClusterConfig
from orchestrator.pki.hmac_keys import read_hmac_key, require_backup_key
from orchestrator.pki.key_file import unsaved_keys_warning
from orchestrator.pki.offsite_keys import PASSWORD, ensure_offsite_keys
from orchestrator.supervisor.jobs.shipments import ShipmentRecord, read_shipments, write_shipments

_HOST_PREFIX = "cluster-dir-"
_HEARTBEAT_S = 300.0
_SILENCE_S = 600.0
_LOCK_TIMEOUT_S = 60.0
_LOG_TIMEOUT_S = 900.0
_ATTEMPTS = 3
_DAY_S = 86_400.0
_RETRY_S = 3600.0
_SHARES = 28
"""restic divides the packs into this many shares by their IDs, and the check reads one for each day."""
_FORGET_BATCH = 1000
_NOT_SHIPPED = "owner", ".*.part"


class HistoryConflict(CommandError):
    """The repository belongs to another cluster directory, or has records that this cluster lacks."""


class GoneBackInTime(HistoryConflict):
    """The gateway's database lacks records that the repository has."""

    def __init__(self) -> None:
        super().__init__(f"{GONE_BACK}: {REMEDY}")


class _Source(NamedTuple):
    """The entries ``names`` of ``directory``. A new snapshot is needed whenever ``version`` changes."""

    directory: Path
    names: list[str]
    timeline: int
    version: str
    segments: frozenset[Path] = frozenset()


def ship(
    config: ClusterConfig, backups: Path, logs: Path, *, init: bool, take_over: bool, check: bool = False
) -> ShipmentRecord:
    """Ship what is new in the directories ``backups`` and ``logs``, and check and prune the repository daily.

    ``init`` allows replacing a repository that has vanished, and ``take_over`` allows writing to that of another
    cluster directory. With ``check``, all data is checked now. Raises `CommandError`, but first ships whatever can
    be shipped.
    """
    with file_lock(config.folder.shipment_lock, timeout_s=_LOCK_TIMEOUT_S):
        if problem := explain_unknown_address(config):
            raise CommandError(problem)
        ensure_offsite_keys(config)
        shipment = _Shipment(config)
        shipment.open(init=init)
        members = [member.name for member in config.members_of(GATEWAY)]
        # The snapshots are made later, so they reach as far.
        end = shipment.admit(logs, members, take_over=take_over)
        with suppress(OSError):  # The shipment reports a log whose disk fails.
            copy_settings_to_logs(config)
        try:
            # The backups go first, because the log may no longer reach back to those that were shipped before.
            shipment.send_backups(backups)
        finally:
            shipment.send_log(logs, members)
        record = shipment.record
        problem = record.log_gap or record.check_error or explain_unusable_repository(config)
        if end and record.has_backup and not problem:
            _announce(config, end)
        shipment.maintain(reads_all=check)
        unsaved_s = time.time()
        shipment.update(done_s=unsaved_s, unsaved_keys_s=unsaved_s if unsaved_keys_warning(config.folder) else 0.0)
        return shipment.record


def compare(config: ClusterConfig, timeout_s: float = 0.0) -> None:
    """Have the running gateway compare the repository with its database, and ship nothing.

    Raises `HistoryConflict`, or another `CommandError` if the repository cannot be read.
    """
    if problem := explain_unknown_address(config):
        raise CommandError(problem)
    if (config.folder.offsite_keys / PASSWORD).exists():  # Otherwise this cluster has never shipped.
        ensure_offsite_keys(config)
        _Shipment(config).compare_only(timeout_s)


def release_payouts(config: ClusterConfig, actor: str) -> None:
    """Let the sealed payout runs be downloaded without a shipment. Raises `CommandError` and `ClientError`."""
    if read_shipments(config.folder).is_behind:
        raise GoneBackInTime
    with connect_gateway(config) as gateway:
        gateway.call(pb.ReleasePayoutFilesRequest(actor=actor))


def _read_log_end(logs: list[Path], key: bytes) -> Mark | None:
    """Return how far the longest of the replicas' logs reaches, or None if no log is readable and complete."""
    ends = []
    for log in logs:
        with suppress(OSError):  # The shipment reports a log that cannot be read.
            ends.append(marks.mark_of(within_timeout(log.parent, partial(read_end, log, key))))
    end = max(ends, key=attrgetter("timeline", "serial", "entry"), default=None)
    return None if end is None or end.serial == NO_SERIAL else end


def _may_reach_gateway(config: ClusterConfig) -> bool:
    return bool(config.deployment) or is_responding(config.folder.control_socket)


def _announce(config: ClusterConfig, end: Mark) -> None:
    if _may_reach_gateway(config):
        # The shipment is good even if the gateway is down, and the next one tells it again.
        with suppress(ClientError), connect_gateway(config) as gateway:
            gateway.call(pb.RecordShipmentRequest(timeline=end.timeline, serial=end.serial))


def _ask_gateway(config: ClusterConfig, request: pb.CompareHistoryRequest) -> bytes | None:
    """Return the digest that `CompareHistory` returns, or None if no gateway answers. Raises `GoneBackInTime`."""
    try:
        if _may_reach_gateway(config):
            with connect_gateway(config) as gateway:
                return gateway.call(request).commit_digest
    except ClientError as error:
        if error.reason == "GONE_BACK_IN_TIME":
            raise GoneBackInTime from None
    return None


def _count_due_shares(read_s: float, now_s: float) -> int:
    """Return how many shares the check must read now: one for each day since the Unix time ``read_s``."""
    return min(max(1, int((now_s - read_s) // _DAY_S)), _SHARES)


def list_shipped_backups(config: ClusterConfig) -> set[str]:
    """Return the names of the backups that the repository has now, or nothing if there is any doubt.

    The record alone would miss a repository that is lost, and the listing alone would trust a partial snapshot.
    """
    folder, record = config.folder, read_shipments(config.folder)
    if (names := record.list_safe_backups(config.offsite)) and not list_recovery_risks(config):
        with suppress(CommandError, OSError):  # The shipments' own warning reports the cause.
            restic = Restic(folder.offsite_keys, folder.shipment_cache)
            newest = find_newest(restic.list_snapshots(), BACKUP)
            is_same = identify_address(restic.address) == record.repository
            if is_same and newest and newest.host == _identify_directory(folder):
                return names & newest.names
    return set()


def identify_address(address: str) -> str:
    """Return the value of `ShipmentRecord.repository` for an address, which may contain a secret."""
    return sha256(address.encode()).hexdigest()[:8]


def check_owner(snapshots: list[Snapshot], host: str, recovered_s: float, now_s: float) -> str:
    """Return why ``host`` must not write to a repository with these snapshots, or an empty string.

    The snapshots are ordered oldest first. ``recovered_s`` is the Unix time of a recovery since the last
    shipment, or 0.
    """
    if (newest := _find_last_shipped(snapshots)) is None or newest.host == host:
        return ""
    remedy = "If that cluster is gone for good, run `cluster ship --take-over`"
    if newest.time_s > recovered_s:
        return (
            "the repository belongs to a cluster in another directory or on another machine: if this is a copy,"
            f" remove `backups.offsite` from its cluster.yaml. {remedy}"
        )
    if now_s - newest.time_s < _SILENCE_S:
        return (
            "the cluster from which this one was recovered may still be running: wait until it has shipped nothing"
            f" for {_SILENCE_S / 60:.0f} minutes. {remedy}"
        )
    return ""


def _find_last_shipped(snapshots: list[Snapshot]) -> Snapshot | None:
    return next((snapshot for snapshot in reversed(snapshots) if snapshot.host.startswith(_HOST_PREFIX)), None)


class _Shipment:
    def __init__(self, config: ClusterConfig) -> None:
        self._config, self._folder, self._setting = config, config.folder, config.offsite
        self._restic = Restic(self._folder.offsite_keys, self._folder.shipment_cache)
        self._host = _identify_directory(self._folder)
        self._snapshots: list[Snapshot] = []
        self._serial = 0
        self._mark: Mark | None = None
        """The mark for the new snapshots."""
        self._newest_backup: Backup | None = None
        self.record = read_shipments(self._folder)

    def update(self, **changes: object) -> None:
        self.record = replace(self.record, **changes)  # type: ignore[arg-type]
        write_shipments(self._folder, self.record)

    def open(self, *, init: bool) -> None:
        repository = identify_address(self._restic.address)
        try:
            self._snapshots = self._restic.list_snapshots()
        except RepositoryMissing as error:
            if self.record.repository == repository and not init:
                raise CommandError(f"{error}, or run `cluster ship --init` if it is lost for good") from None
            self._restic.run("init")
            self.update(repository="")  # Nothing that is known about the former repository applies to this one.
        if self.record.repository != repository:
            self.record = ShipmentRecord(repository=repository, recovered_s=self.record.recovered_s)
        self.update(setting=self._setting)
        self._serial = self._snapshots[-1].serial if self._snapshots else 0

    def admit(self, root: Path, members: list[str], *, take_over: bool) -> Mark | None:
        """Raise `CommandError` unless the logs may be shipped on top of the snapshots, and return their end."""
        logs = [root / name for name in members]
        key = read_hmac_key(self._folder, self._folder.commit_log_key) or b""
        end = _read_log_end(logs, key)
        found, digest = self._compare(end.serial if end else 0, take_over=take_over)
        if digest is None and self.record.is_behind:
            raise GoneBackInTime
        for mark in found.values() if digest is None else ():
            _require_logs(root, members)
            marks.require_continued(logs, key, mark, was_sent=self._was_sent(mark))
        # A log that is being written again must not hide how far the history had reached.
        self._mark = own = found.get(self._host)
        if end and not (own and marks.without_digest(own) == end):
            self._mark = structs.replace(end, commit_digest=digest or b"")
        self.update(ahead_host="", key_files=self.record.key_files or self._hash_key_files())
        return end

    def compare_only(self, timeout_s: float) -> None:
        try:
            self._snapshots = self._restic.list_snapshots(timeout_s)
        except RepositoryMissing:
            if self.record.repository == identify_address(self._restic.address):
                raise
            return
        self._compare(0, take_over=False)

    def _compare(self, serial: int, *, take_over: bool) -> tuple[dict[str, Mark], bytes | None]:
        """Return the marks that the history must contain, by owner, and the result of `_ask_gateway`."""
        problem = check_owner(self._snapshots, self._host, self.record.recovered_s, time.time())
        request = pb.CompareHistoryRequest(is_owner=take_over or not problem, serial=serial)
        last = _find_last_shipped(self._snapshots)
        hosts = dict.fromkeys([self._host, *([last.host] if last and request.is_owner else [])])
        found = {host: mark for host in hosts if (mark := marks.find_mark(self._restic, self._snapshots, host))}
        # A record that knows the newest mark has not gone back with the database, so its times prove nothing.
        if len(found) > 1 or not any(map(self._was_sent, found.values())):
            request.agreed_at.FromMicroseconds(int(self.record.shipped_s * 10**6))
        for host, mark in found.items():
            # Without snapshots of its own, this directory is itself the copy, or a restored one.
            request.marks.add(**structs.asdict(mark), is_from_copy=host != self._host and self._host in found)
        try:
            digest = _ask_gateway(self._config, request)
        except GoneBackInTime:
            self.update(ahead_host=self.record.ahead_host or next(reversed(found), self._host))
            raise
        if not request.is_owner:
            raise HistoryConflict(problem)
        return found, digest

    def _was_sent(self, mark: Mark) -> bool:
        return marks.format_tag(mark) == self.record.sent_mark

    def send_backups(self, directory: Path) -> None:
        began_s = time.time()
        try:
            backups = within_timeout(directory, partial(_list_backups, self._folder, directory))
        except OSError:  # If this lasts, the shipment becomes overdue.
            return
        if backups:
            self._newest_backup, source = backups[0], _describe_backups(backups)
            # The storage may have lost snapshots, or may have been restored to an earlier state.
            is_stored = (newest := self._find_own(BACKUP)) and newest.names == {*source.names}
            if source.version != self.record.backups_version or not is_stored:
                try:
                    self._send(BACKUP, source, TRANSFER_TIMEOUT_S)
                except SnapshotIncomplete:
                    if all(backup.path.exists() for backup in backups):
                        raise
                    # The command that wrote the newest backup has meanwhile deleted an old one.
                    self.send_backups(directory)
                    return
                self.update(backups_version=source.version, backup_names=source.names)
        # Earlier snapshots do not count, because their backups may need keys that have been replaced.
        self.update(has_backup=bool(backups), backups_shipped_s=began_s)

    def send_log(self, root: Path, members: list[str]) -> None:
        for _ in range(_ATTEMPTS):
            began_s, source = time.time(), _require_logs(root, members)
            is_recent = 0 <= began_s - self.record.log_snapshot_s < _HEARTBEAT_S
            is_stored = (newest := self._find_own(LOG)) and newest.time_s >= int(self.record.log_snapshot_s)
            is_marked = newest and marks.parse_tags(newest) == self._mark
            if is_recent and source.version == self.record.log_version and is_stored and is_marked:
                self.update(shipped_s=began_s)
                self._look_for_gap(source)
                return
            try:
                self._send(LOG, source, _LOG_TIMEOUT_S)
            except SnapshotIncomplete:
                if _require_logs(root, members).segments == source.segments:
                    raise
                continue
            # If the gateway has closed a segment meanwhile, the snapshot may lack it.
            if _require_logs(root, members).segments == source.segments:
                self.update(shipped_s=began_s, log_snapshot_s=began_s, log_version=source.version, recovered_s=0.0)
                self._look_for_gap(source)
                return
            self._forget_last()
        raise CommandError("the commit log's segments changed during every snapshot: run `cluster ship` again")

    def _look_for_gap(self, logs: _Source) -> None:
        """Record whether the shipped log continues the newest shipped backup.

        This reads a day's records, so it is repeated only for new segments, a new backup or a new daily check.
        """
        version = _hash([sorted(logs.segments), self.record.backups_version, self.record.pruned_s])
        if self._newest_backup and (self.record.log_gap or version != self.record.continuity_version):
            key = read_hmac_key(self._folder, self._folder.commit_log_key)
            gap = explain_gap(
                Heads(locate_logs(logs.directory / name for name in logs.names), key), self._newest_backup
            )
            if _require_logs(logs.directory, logs.names).segments == logs.segments:
                self.update(log_gap=gap, continuity_version=version)

    def maintain(self, *, reads_all: bool) -> None:
        """Check and prune the repository if that is due. Raises `CommandError` until both have succeeded."""
        now_s = time.time()
        if not self.record.pruned_s:
            self.update(pruned_s=now_s)
        interval_s = _RETRY_S if self.record.prune_error or self.record.check_error else _DAY_S
        # A rehearsal reads the repository without a lock, so that shipping continues.
        is_rehearsing = self._folder.rehearsal.is_dir() and is_held(self._folder.rehearsal_lock)
        if reads_all and is_rehearsing:
            raise CommandError("a rehearsal is reading the repository: repeat this command when it has ended")
        if reads_all or not (0 <= now_s - self.record.pruned_s < interval_s or is_rehearsing):
            read_s = self.record.read_s or self.record.pruned_s
            self.update(read_s=read_s, pruned_s=now_s, prune_error="it was interrupted")
            try:
                self._check(now_s, reads_all=reads_all)
                self._prune()
                self.update(prune_error="")
            except CommandError as error:
                self.update(prune_error=str(error))
        if problem := self.record.describe_failed_check():
            raise CommandError(f"everything was shipped, but {problem}")
        if self.record.prune_error:
            raise CommandError(f"everything was shipped, but the daily check failed: {self.record.prune_error}")

    def _check(self, now_s: float, *, reads_all: bool) -> None:
        """Read the shares that are due. A shipment trusts the index and its cache, so it notices no damage."""
        due = _SHARES if reads_all else _count_due_shares(self.record.read_s, now_s)
        self.update(read_s=min(max(self.record.read_s, now_s - _SHARES * _DAY_S), now_s - due * _DAY_S))
        try:
            # After a failure, going share by share finds the damaged one, and later attempts read only that.
            if reads_all or (due == _SHARES and not self.record.check_error):
                self._restic.run("check", "--read-data", timeout_s=TRANSFER_TIMEOUT_S)
                self.update(read_s=now_s)
            else:
                for _ in range(due):
                    share = self.record.last_share % _SHARES + 1
                    self._restic.run(
                        "check", f"--read-data-subset={share}/{_SHARES}", timeout_s=TRANSFER_TIMEOUT_S
                    )
                    self.update(last_share=share, read_s=self.record.read_s + _DAY_S)
            self._check_key_files()
        except ResticFailed as error:
            self.update(check_error=error.cause)
            raise
        self.update(check_error="")

    def _check_key_files(self) -> None:
        """`restic check` ignores the key files, but a later release of restic refuses one that has changed."""
        known, found = self.record.key_files, self._hash_key_files()
        for name, digest in found.items():
            if not digest or known.get(name, digest) != digest:
                raise ResticFailed("check", f"the key file {name[:8]} is damaged")
        self.update(key_files=found)

    def _hash_key_files(self) -> dict[str, str]:
        digests = dict.fromkeys(self._restic.run("list", "keys", "--no-lock").split(), "")
        for name in digests:
            with suppress(ResticFailed, ValueError):
                digests[name] = _hash(
                    sorted(json.loads(self._restic.run("cat", "key", name, "--no-lock")).items())
                )
        return digests

    def _prune(self) -> None:
        expired = [snapshot.id for snapshot in select_expired(self._restic.list_snapshots())]
        for batch in batched(expired, _FORGET_BATCH):
            self._restic.run("forget", *batch, timeout_s=TRANSFER_TIMEOUT_S)
        self._restic.run("prune", timeout_s=TRANSFER_TIMEOUT_S)

    def _find_own(self, tag: str) -> Snapshot | None:
        """Return the newest snapshot of a kind, unless another cluster directory has made it."""
        newest = find_newest(self._snapshots, tag)
        return newest if newest and newest.host == self._host else None

    def _send(self, tag: str, source: _Source, timeout_s: float) -> None:
        self._serial += 1
        options = [
            f"--time={datetime.fromtimestamp(time.time(), UTC):%Y-%m-%d %H:%M:%S}",
            f"--tag={SERIAL}{self._serial}",
        ]
        options += [f"--host={self._host}", f"--tag={tag}", f"--tag=timeline-{source.timeline}"]
        if self._mark:
            self.update(sent_mark=marks.format_tag(self._mark))
            options.append(f"--tag={self.record.sent_mark}")
        options += [f"--exclude={name}/{pattern}" for name in source.names for pattern in _NOT_SHIPPED]
        if parent := find_newest(self._snapshots, tag):
            options.append(f"--parent={parent.id}")
        try:
            self._restic.run("backup", *options, "--", *source.names, cwd=source.directory, timeout_s=timeout_s)
        except SnapshotIncomplete:
            self._forget_last()
            raise

    def _forget_last(self) -> None:
        """Remove the snapshot that `_send` has just made, so that no recovery chooses it."""
        for snapshot in self._restic.list_snapshots():
            if (snapshot.host, snapshot.serial) == (self._host, self._serial):
                self._restic.run("forget", snapshot.id)


def _identify_directory(folder: ClusterFolder) -> str:
    """Return a name that no copy of the cluster's directory shares, whether on this machine or on another."""
    machine = b""
    with suppress(OSError):
        machine = Path("/etc/machine-id").read_bytes()
    identity = (machine or socket.gethostname().encode()) + bytes(folder.root.resolve())
    return _HOST_PREFIX + sha256(identity).hexdigest()[:12]


def _list_backups(folder: ClusterFolder, directory: Path) -> list[Backup]:
    directory = directory.resolve()
    backups, _ = find_backups(directory, require_backup_key(folder), folder.read_cluster_id())
    return [backup for backup in backups if backup.path.parent == directory]


def _describe_backups(backups: list[Backup]) -> _Source:
    names = [path.name for backup in backups for path in (backup.path, backup.keep_marker) if path.exists()]
    version = _hash([names, [backup.manifest.created_at_us for backup in backups]])
    return _Source(backups[0].path.parent, names, backups[0].manifest.timeline, version)


def _require_logs(root: Path, members: list[str]) -> _Source:
    try:
        if source := within_timeout(root, partial(_list_logs, root, members)):
            return source
    except OSError as error:
        raise CommandError(f"the commit log in {root} cannot be read ({error.strerror}): check its disk") from None
    raise CommandError(
        f"there is no commit log in {root}: mount its disk, or run the gateway on this host. {NEW_DISK_ADVICE}"
    )


def _list_logs(root: Path, members: list[str]) -> _Source | None:
    timelines = {name: list_timelines(root / name) for name in members if (root / name).is_dir()}
    if not (names := [name for name in timelines if timelines[name]]):
        return None
    files = {}
    for path in sorted(path for name in names for path in (root / name).iterdir()):
        with suppress(FileNotFoundError):  # The gateway has just closed or compressed this segment.
            files[path] = path.stat().st_size, path.stat().st_mtime_ns
    segments = frozenset(path for path in files if path.match("[0-9]*.log*"))
    version = _hash([item for item in files.items() if item[0].name != "head"])
    return _Source(root, names, max(timelines[name][-1] for name in names), version, segments)


def _hash(value: object) -> str:
    return sha256(repr(value).encode()).hexdigest()
