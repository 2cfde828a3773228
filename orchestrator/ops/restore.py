"""Replaces a cluster's books with those of a backup; the old books are kept.

Existing settings, users, passwords and certificates stay; otherwise a key that was revoked or a user who was
disabled since the backup would be admitted again. So do the payments that wait in the outbox. A folder without
certificates has never been up and gets everything. The backup itself names the path of its users file, which could
point at a program, so only a valid users file is written there.
"""

import os
import shutil
import time
from collections.abc import Iterable
from contextlib import closing, suppress
from pathlib import Path
from typing import NamedTuple

import apsw

from interbank import Outbox, OutboxError, OutboxItem
from nodes.audit.checks import AuditReport
from nodes.storage.sqlite.database import DatabaseError, fsync_directory
from nodes.storage.sqlite.reader import read_own_passwords
from orchestrator.config.cluster_yaml import ClusterConfig, load_config
from orchestrator.config.paths import ClusterFolder
from orchestrator.config.users import read_users
from orchestrator.ops.backup import audit_copy, copy_file, copy_settings, find_users, require_agreement
from orchestrator.output.errors import CommandError, sigterm_as_ctrl_c
from orchestrator.proxy.addresses import GATEWAY
from orchestrator.supervisor.lock import cluster_lock, is_held


class Restored(NamedTuple):
    """The audit report of the backup, where the old files are, and whether settings were restored as well."""

    report: AuditReport
    kept: Path
    has_settings: bool


def restore_backup(folder: ClusterFolder, backup: Path) -> Restored:
    """Replace the books with those of a backup; the cluster continues from them at its next start.

    Raises `CommandError`, and `ConfigError` if the backup's users are needed but invalid.
    """
    saved = ClusterFolder(backup.resolve(), folder.config_name)
    if not (saved.config.is_file() and saved.database(GATEWAY).is_file()):
        raise CommandError(
            f"{backup} is not a backup of a cluster: {saved.config_name} or state/gateway.db is missing"
        )
    config = load_config(saved.config)
    with sigterm_as_ctrl_c(), cluster_lock(folder.state):
        if is_held(folder.supervisor_lock):
            raise CommandError("the cluster is up: run `cluster down` first")
        is_new = not folder.has_certificates
        if not is_new:
            _require_banks(folder, config)
        made = ClusterFolder(folder.state / "restored", folder.config_name)
        try:
            _copy_books(saved, made)
            if is_new:
                copy_settings(config, made)
                config = load_config(made.config)
                users = _find_sound_users(config)
            report = audit_copy(made, config)
            require_agreement(report, f"{backup} was not restored, since its files do not agree")
            _fold_logs(made)
            _lock_out(made.database(GATEWAY), folder.database(GATEWAY))
            _keep_waiting(made.outbox, folder.outbox)
            kept = folder.state / f"before-restore-{time.time_ns()}"
            kept.mkdir(mode=0o700)
            _replace_books(made, folder, kept)
            if is_new:
                _keep_settings(folder, users, kept)
                copy_settings(config, folder)
            folder.restoring.unlink()
        finally:
            shutil.rmtree(made.root, ignore_errors=True)
    return Restored(report, kept, is_new)


def _require_banks(folder: ClusterFolder, config: ClusterConfig) -> None:
    missing = sorted(config.banks.keys() - load_config(folder.config).banks.keys())
    if missing:
        raise CommandError(
            f"{folder.config} lacks {', '.join(missing)}, whose books are in the backup: add them there"
        )


def _find_sound_users(config: ClusterConfig) -> Path | None:
    """Return the path of the users file within the folder, if there is one; raises `ConfigError`."""
    users = find_users(config)
    if users:
        read_users(config)
    return users


def _keep_settings(folder: ClusterFolder, users: Path | None, kept: Path) -> None:
    # Copied, not linked like the books: ``kept`` is in the state folder, which may be on another disk.
    copy_file(folder.config, kept / folder.config_name)
    if users and (folder.root / users).exists():
        copy_file(folder.root / users, kept / users.name)


def _copy_books(saved: ClusterFolder, made: ClusterFolder) -> None:
    shutil.rmtree(made.root, ignore_errors=True)
    made.state.mkdir(mode=0o700, parents=True)
    for path in (*saved.state.glob("*.db"), *saved.state.glob("*.db-wal")):
        copy_file(path, made.state / path.name)


def _fold_logs(made: ClusterFolder) -> None:
    """Checkpoint write-ahead logs into their files; a backup has no logs, but the folder of killed nodes does."""
    for path in made.state.glob("*.db"):
        connection = apsw.Connection(str(path))
        # SQLite discovers a log only when it reads the file; without that, the checkpoint would do nothing.
        connection.pragma("schema_version")
        connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_TRUNCATE)
        connection.close()


def _lock_out(made: Path, here: Path) -> None:
    """End all logins, and keep the passwords that users have now, if the current gateway file can be read."""
    with closing(apsw.Connection(str(made))) as connection, suppress(apsw.SQLError), connection:
        # A backup from an older version may lack these tables: then it has no logins, and users.json counts.
        connection.execute("DELETE FROM session")
        with suppress(DatabaseError):
            passwords = read_own_passwords(here)
            connection.execute("DELETE FROM password_override")
            connection.executemany("INSERT INTO password_override VALUES (?, ?, ?)", passwords)


def _keep_waiting(made: Path, here: Path) -> None:
    """Keep the payments that wait now, not those that waited at the backup, which may have been cancelled since.

    Payments that ended since the backup are left out: the restored books know nothing of them.
    """
    if not here.exists():
        return  # lost: only the backup knows what was waiting
    ended_then = _find_ended(Outbox(made).all_items())
    try:
        items = Outbox(here).all_items()
    except OutboxError:
        return  # damaged, or from a newer version: likewise
    made.unlink(missing_ok=True)
    Outbox(here).copy_to(made)
    with closing(apsw.Connection(str(made))) as connection, connection:
        connection.executemany(
            "DELETE FROM item WHERE user = ? AND payment_id = ?", _find_ended(items) - ended_then
        )


def _find_ended(items: Iterable[OutboxItem]) -> set[tuple[str, str]]:
    return {(item.user, item.request.payment_id) for item in items if item.state.is_final}


def _replace_books(made: ClusterFolder, folder: ClusterFolder, kept: Path) -> None:
    """Replace each file atomically: a crash at any point loses none, and the restore can be repeated.

    `up` refuses to start as long as ``folder.restoring`` exists. If a step fails, everything is put back.
    """
    was_killed_before = folder.restoring.exists()
    new = {path.name: path for path in sorted(made.state.glob("*.db"))}
    # Logs first: SQLite would write their content over the new files.
    old = {path.name: path for path in (*folder.state.glob("*.db-wal"), *folder.state.glob("*.db"))}
    for name, path in old.items():
        os.link(path, kept / name)
    fsync_directory(kept)
    folder.restoring.touch()
    fsync_directory(folder.state)
    try:
        for name in old.keys() - new.keys():
            old[name].unlink()
        for name, path in new.items():
            path.replace(folder.state / name)
        fsync_directory(folder.state)
    except BaseException:  # also Ctrl-C
        for name in new.keys() - old.keys():
            (folder.state / name).unlink(missing_ok=True)
        for path in sorted(kept.iterdir()):  # each log after its file
            path.replace(folder.state / path.name)
        shutil.rmtree(kept)
        if not was_killed_before:
            folder.restoring.unlink()
        raise
