"""Downloads backups and the commit log from the repository, and takes what is intact if the repository is damaged.

    a pack       costs the backups that need it, and the commit log after the last snapshot that does not need it
    a snapshot   costs only what no other snapshot contains
    an index     costs nothing, because restic rebuilds it from the packs

restic cannot open a repository whose key file or config is damaged.
"""

import shutil
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

from nodes.common.errors import CommandError
from nodes.recovery.manifest import Backup, BackupError, Problem, open_backup
from nodes.recovery.options import RecoveryOptions
from nodes.recovery.replay import Heads
from orchestrator.admin.doctor import DISK_FULL
from orchestrator.backup.keys import Keys
from orchestrator.backup.log_gap import find_longest_log, locate_logs
from orchestrator.backup.restic import BACKUP, LOG, TRANSFER_TIMEOUT_S, Restic, ResticFailed, Snapshot


class Salvage:
    """One download from a repository. All methods raise `CommandError` or OSError.

    ``damage`` and ``losses`` collect sentences. The first names everything that was found damaged, and the second
    only the damage because of which the history may end early. ``host`` chooses the snapshots of one owner.
    """

    def __init__(self, restic: Restic, keys: Keys, options: RecoveryOptions, host: str = "") -> None:
        self._restic, self._keys, self._options = restic, keys, options
        self._has_rebuilt_index = False
        self.has_kept_damaged = False
        """Whether `fetch_backups` has left a backup of which only some databases are intact."""
        self.damage: list[str] = []
        self.losses: list[str] = []
        stored = set(restic.run("list", "snapshots", "--no-lock").split())
        self._snapshots = restic.list_snapshots()[::-1]
        for unreadable in sorted(stored - {snapshot.id for snapshot in self._snapshots}):
            text = f"The repository's snapshot {unreadable[:8]} is damaged, and may have been the newest."
            self._report(text, is_loss=True)
        self._snapshots = [snapshot for snapshot in self._snapshots if host in ("", snapshot.host)]

    def require_intact(self) -> None:
        """Fail a rehearsal that has succeeded despite damage, because the next damage may cost more."""
        if self.damage:
            raise CommandError(
                f"a recovery would succeed, but the repository is damaged ({' '.join(self.damage)}): follow"
                " docs/how-to/backup.md#replace-a-damaged-repository"
            )

    def list_backups(self) -> set[str]:
        """Return the names of all backups in the repository."""
        return {name for snapshot in self._select(BACKUP) for name in snapshot.backups}

    def fetch_backups(self, target: Path, only: str = "") -> None:
        """Download the newest snapshot's backups into ``target``, and earlier backups until one is intact.

        With the name of a backup in ``only``, the download begins with that backup, and ends once one is intact.
        """
        if not (snapshots := self._select(BACKUP)):
            raise CommandError("the repository contains no backup: use newer keys, or pass a backup with --backup")
        self._options.announce(f"Downloading the backups, as shipped at {_describe_time(snapshots[0])}.")
        tried, has_intact = set[str](), False
        for snapshot in snapshots:
            for name in sorted(snapshot.backups - tried, key=lambda name: (name == only, name), reverse=True):
                tried.add(name)
                if self.fetch_backup(name, target):
                    has_intact = True
                elif has_intact:  # Otherwise the recovery may still get further with its intact databases.
                    shutil.rmtree(target / name, ignore_errors=True)
                else:
                    self.has_kept_damaged |= (target / name).exists()
                if has_intact and only:
                    return
            if has_intact:
                return

    def fetch_backup(self, name: str, target: Path) -> bool:
        """Download one backup into the directory ``target``, and return False if it is damaged."""
        path = target / name
        for snapshot in (snapshot for snapshot in self._select(BACKUP) if name in snapshot.backups):
            shutil.rmtree(path, ignore_errors=True)
            self._restore(snapshot, target, f"--include=/{name}", f"--include=/.keep-{name}")
            backup = None
            try:
                backup = self.open_backup(path)
                backup.verify()
            except BackupError as error:
                if error.problem is not Problem.DAMAGED:  # Nobody must fall back to an old backup for a wrong key.
                    return True
            else:
                return True
            if backup:  # The other snapshots refer to the same data, but have their own lists of files.
                break
        else:
            shutil.rmtree(path, ignore_errors=True)
        self._report(f"The backup {name} is damaged in the repository.")
        return False

    def open_backup(self, path: Path) -> Backup:
        """Authenticate a downloaded backup. Raises `BackupError`."""
        keys = self._keys
        return open_backup(path, keys.backup, keys.cluster_id, unauthenticated=self._options.is_unauthenticated)

    def fetch_log(self, target: Path, backup: Backup) -> None:
        """Create ``target`` with the snapshot of the commit logs that takes ``backup`` furthest."""
        target.mkdir(mode=0o700)
        if not (snapshots := self._select(LOG)):
            return
        newest, spare = snapshots[0], target.with_name(f".{target.name}.part")
        self._options.announce(f"Downloading the commit log, as shipped at {_describe_time(newest)}.")
        if self._restore(newest, target):
            return
        reach, is_complete = self._measure_log(target, backup)
        if is_complete:
            self._report("The commit log is damaged in the repository, but only in parts that are not needed.")
            return
        chosen = newest
        # Another timeline is a history that a recovery has discarded.
        for snapshot in (snapshot for snapshot in snapshots[1:] if snapshot.series == newest.series):
            self._options.announce(f"Trying the commit log as shipped at {_describe_time(snapshot)}.")
            shutil.rmtree(spare, ignore_errors=True)
            is_intact = self._restore(snapshot, spare)
            spare_reach, is_complete = self._measure_log(spare, backup)
            if spare_reach > reach:
                shutil.rmtree(target)
                spare.rename(target)
                reach, chosen = spare_reach, snapshot
            if is_intact or is_complete:  # Earlier snapshots are shorter.
                break
        self._report(
            "The newest commit log is damaged in the repository, so the history ends with the intact part of the"
            f" log that was shipped at {_describe_time(chosen)}.",
            is_loss=True,
        )

    def _select(self, tag: str) -> list[Snapshot]:
        return [snapshot for snapshot in self._snapshots if tag in snapshot.tags]

    def _report(self, text: str, *, is_loss: bool = False) -> None:
        self._options.announce(text)
        self.damage.append(text)
        self.losses += [text] if is_loss else []

    def _measure_log(self, root: Path, backup: Backup) -> tuple[tuple[int, int], bool]:
        """Return how far the logs in ``root`` take ``backup``, and whether their head files show nothing later."""
        heads = Heads(locate_logs(root.iterdir()), self._keys.commit_log)
        if not ((log := find_longest_log(heads, backup)) and log.continues):
            return (-1, -1), False
        is_complete = bool(heads.entries) and not (log.fault or heads.find_later(log.end, log.known))
        return (log.end.head.number, log.end.serial), is_complete

    def _restore(self, snapshot: Snapshot, target: Path, *selection: str) -> bool:
        """Download as much as possible, and return whether that was everything."""
        target.mkdir(mode=0o700, exist_ok=True)
        with suppress(ResticFailed):
            arguments = "restore", "--no-lock", snapshot.id, f"--target={target}", *selection
            self._restic.run(*arguments, timeout_s=TRANSFER_TIMEOUT_S)
            return True
        # Neither a full disk nor an unreachable storage is damage, and a recovery must not settle for less.
        if shutil.disk_usage(target).free < DISK_FULL:
            raise CommandError(f"the disk of {target} is full: free some space, and repeat this command")
        self._restic.list_snapshots()
        if self._has_rebuilt_index:
            return False
        self._has_rebuilt_index = True
        self._options.announce("The download has failed, so restic rebuilds the repository's index and retries.")
        try:
            self._restic.run("rebuild-index", timeout_s=TRANSFER_TIMEOUT_S)
        except ResticFailed as error:
            self._options.announce(str(error))
        return self._restore(snapshot, target, *selection)


def _describe_time(snapshot: Snapshot) -> str:
    return f"{datetime.fromtimestamp(snapshot.time_s, UTC):%Y-%m-%d %H:%M:%S} UTC"
