"""Implements `cluster ship`, which copies the backups and the commit log to a restic repository.

A snapshot contains either all local backups or all local commit logs, so the newest snapshot of each kind is all
that a recovery needs, unless it goes back further in time. A snapshot's tags name its kind and its timeline, and
its host names the cluster directory.

- A repository is created only if this cluster has never seen one at that address.
- The repository belongs to the directory that made the newest snapshot, and no other directory writes to it.
- The owner makes a snapshot at least every `_HEARTBEAT_S`. A recovered cluster therefore takes over once the owner
  has been silent since the recovery and for `_SILENCE_S`, which never happens to a copy of a running cluster.
- Each owner's timelines are thinned out separately, so a new history never displaces the snapshots of an old one.
  The last snapshots of a former history never expire, because a wrong clock would otherwise delete them.
"""

import socket
import time
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple

from nodes.common.errors import CommandError
from nodes.common.hung_disk import within_timeout
from nodes.common.lock import file_lock
from nodes.core.process_names import GATEWAY
from nodes.recovery.manifest import find_backups
from nodes.storage.commit_log import list_timelines
from orchestrator.backup.restic import (
    BACKUP,
    LOG,
    TRANSFER_TIMEOUT_S,
    RepositoryMissing,
    Restic,
    Snapshot,
    SnapshotIncomplete,
    find_newest,
)
from orchestrator.config.paths import ClusterFolder
from orchestrator.config.topology import ClusterConfig
from orchestrator.pki.hmac_keys import require_backup_key
from orchestrator.pki.key_file import unsaved_keys_warning
from orchestrator.pki.offsite_keys import ensure_offsite_keys
from orchestrator.supervisor.shipments import ShipmentRecord, read_shipments, write_shipments

_HOST_PREFIX = "cluster-dir-"
_HEARTBEAT_S = 300.0
_SILENCE_S = 600.0
_LOCK_TIMEOUT_S = 60.0
_LOG_TIMEOUT_S = 900.0
_ATTEMPTS = 3
_PRUNE_INTERVAL_S = 86_400.0
_PRUNE_RETRY_S = 3600.0
_THINNING = "--keep-daily=70", "--keep-weekly=54"
_POLICY = {BACKUP: ("--keep-within=14d", *_THINNING), LOG: ("--keep-within=2h", *_THINNING)}
"""A snapshot may contain only the last day or two, so the repository's depth must come from their number."""
_NOT_SHIPPED = "owner", ".*.part"


class _Source(NamedTuple):
    """The entries ``names`` of ``directory``. A new snapshot is needed whenever ``version`` changes."""

    directory: Path
    names: list[str]
    timeline: int
    version: str
    segments: frozenset[Path] = frozenset()


def ship(config: ClusterConfig, backups: Path, logs: Path, *, init: bool, take_over: bool) -> ShipmentRecord:
    """Ship what is new in the directories ``backups`` and ``logs``, and prune and check the repository daily.

    ``init`` allows replacing a repository that has vanished, and ``take_over`` allows writing to that of another
    cluster directory. Raises `CommandError`, but first ships whatever can be shipped.
    """
    with file_lock(config.folder.shipment_lock, timeout_s=_LOCK_TIMEOUT_S):
        ensure_offsite_keys(config)
        shipment = _Shipment(config)
        shipment.open(init=init, take_over=take_over)
        try:
            # The backups go first, because the log may no longer reach back to those that were shipped before.
            shipment.send_backups(backups)
        finally:
            shipment.send_log(logs, [member.name for member in config.members_of(GATEWAY)])
        shipment.prune()
        unsaved_s = time.time()
        shipment.update(done_s=unsaved_s, unsaved_keys_s=unsaved_s if unsaved_keys_warning(config.folder) else 0.0)
        return shipment.record


def list_shipped_backups(config: ClusterConfig) -> set[str]:
    """Return the names of the backups that the repository has now, or nothing if there is any doubt.

    The record alone would miss a repository that is lost, and the listing alone would trust a partial snapshot.
    """
    folder, record = config.folder, read_shipments(config.folder)
    if names := record.list_safe_backups(config.offsite):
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

    ``recovered_s`` is the Unix time of a recovery since the last shipment, or 0.
    """
    newest = max((snapshot for snapshot in snapshots if snapshot.host.startswith(_HOST_PREFIX)), default=None)
    if newest is None or newest.host == host:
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


class _Shipment:
    def __init__(self, config: ClusterConfig) -> None:
        self._folder, self._setting = config.folder, config.offsite
        self._restic = Restic(self._folder.offsite_keys, self._folder.shipment_cache)
        self._host = _identify_directory(self._folder)
        self._snapshots: list[Snapshot] = []
        self._newest_s = 0.0
        self.record = read_shipments(self._folder)

    def update(self, **changes: object) -> None:
        self.record = replace(self.record, **changes)  # type: ignore[arg-type]
        write_shipments(self._folder, self.record)

    def open(self, *, init: bool, take_over: bool) -> None:
        repository = identify_address(self._restic.address)
        try:
            self._snapshots = self._restic.list_snapshots()
        except RepositoryMissing as error:
            if self.record.repository == repository and not init:
                raise CommandError(f"{error}, or run `cluster ship --init` if it is lost for good") from None
            self._restic.run("init")
            self.update(prune_error="")
        if self.record.repository != repository:
            self.record = ShipmentRecord(repository=repository, recovered_s=self.record.recovered_s)
        self.update(setting=self._setting)
        problem = check_owner(self._snapshots, self._host, self.record.recovered_s, time.time())
        if problem and not take_over:
            raise CommandError(problem)
        self._newest_s = self._snapshots[-1].time_s if self._snapshots else 0.0

    def send_backups(self, directory: Path) -> None:
        source = None
        with suppress(OSError):  # The backups' own warning reports that disk.
            source = within_timeout(directory, partial(_list_backups, self._folder, directory))
        if source and (source.version != self.record.backups_version or not self._has_own(BACKUP)):
            self._send(BACKUP, source, TRANSFER_TIMEOUT_S)
            self.update(backups_version=source.version, backup_names=source.names)
        self.update(has_backup=bool(source or find_newest(self._snapshots, BACKUP)))

    def send_log(self, root: Path, members: list[str]) -> None:
        for _ in range(_ATTEMPTS):
            began_s, source = time.time(), _require_logs(root, members)
            is_recent = 0 <= began_s - self.record.log_snapshot_s < _HEARTBEAT_S
            if is_recent and source.version == self.record.log_version and self._has_own(LOG):
                self.update(shipped_s=began_s)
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
                return
            self._forget_last()
        raise CommandError("the commit log's segments changed during every snapshot: run `cluster ship` again")

    def prune(self) -> None:
        now_s = time.time()
        interval_s = _PRUNE_RETRY_S if self.record.prune_error else _PRUNE_INTERVAL_S
        if not self.record.pruned_s:
            self.update(pruned_s=now_s)
        elif not 0 <= now_s - self.record.pruned_s < interval_s:
            self.update(pruned_s=now_s, prune_error="it was interrupted")
            try:
                self._prune_and_check()
                self.update(prune_error="")
            except CommandError as error:
                self.update(prune_error=str(error))
        if self.record.prune_error:
            raise CommandError(f"everything was shipped, but the daily check failed: {self.record.prune_error}")

    def _prune_and_check(self) -> None:
        for tag, rules in _POLICY.items():
            selection = f"--tag={tag}", "--group-by=host,tags"
            self._restic.run("forget", *selection, *rules, timeout_s=TRANSFER_TIMEOUT_S)
        self._restic.run("prune", timeout_s=TRANSFER_TIMEOUT_S)
        # A shipment trusts the index, so it would not notice that the storage has lost files.
        self._restic.run("check", timeout_s=TRANSFER_TIMEOUT_S)

    def _has_own(self, tag: str) -> bool:
        newest = find_newest(self._snapshots, tag)
        return newest is not None and newest.host == self._host

    def _send(self, tag: str, source: _Source, timeout_s: float) -> None:
        # The new snapshot must be the newest, even if an earlier one was made by a clock that was ahead.
        self._newest_s = max(int(time.time()), int(self._newest_s) + 1)
        options = [f"--time={datetime.fromtimestamp(self._newest_s, UTC):%Y-%m-%d %H:%M:%S}"]
        options += [f"--host={self._host}", f"--tag={tag}", f"--tag=timeline-{source.timeline}"]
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
            if (snapshot.host, snapshot.time_s) == (self._host, self._newest_s):
                self._restic.run("forget", snapshot.id)


def _identify_directory(folder: ClusterFolder) -> str:
    """Return a name that no copy of the cluster's directory shares, whether on this machine or on another."""
    machine = b""
    with suppress(OSError):
        machine = Path("/etc/machine-id").read_bytes()
    identity = (machine or socket.gethostname().encode()) + bytes(folder.root.resolve())
    return _HOST_PREFIX + sha256(identity).hexdigest()[:12]


def _list_backups(folder: ClusterFolder, directory: Path) -> _Source | None:
    directory = directory.resolve()
    backups, _ = find_backups(directory, require_backup_key(folder), folder.read_cluster_id())
    if not (backups := [backup for backup in backups if backup.path.parent == directory]):
        return None
    names = [path.name for backup in backups for path in (backup.path, backup.keep_marker) if path.exists()]
    version = _hash([names, [backup.manifest.created_at_us for backup in backups]])
    return _Source(directory, names, backups[0].manifest.timeline, version)


def _require_logs(root: Path, members: list[str]) -> _Source:
    try:
        if source := within_timeout(root, partial(_list_logs, root, members)):
            return source
    except OSError as error:
        raise CommandError(f"the commit log in {root} cannot be read ({error.strerror}): check its disk") from None
    raise CommandError(f"there is no commit log in {root}: mount its disk, or run the gateway on this host")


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
