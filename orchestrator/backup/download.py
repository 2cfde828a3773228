"""Downloads the backups and the commit log from the repository that the saved keys name, for a recovery."""

import re
import shutil
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

from msgspec import structs

from nodes.common.errors import CommandError
from nodes.common.files import atomic_write
from nodes.common.location import MANIFEST
from nodes.recovery.manifest import Backup, BackupError, Problem, open_backup
from nodes.recovery.options import RecoveryOptions
from nodes.recovery.roll_forward import RecoveryOrder
from orchestrator.admin.disks import list_backup_directories
from orchestrator.backup.keys import Keys, find_keys
from orchestrator.backup.restic import BACKUP, LOG, TRANSFER_TIMEOUT_S, Restic, find_newest
from orchestrator.backup.ship import identify_address
from orchestrator.backup.take import NAME_FORMAT
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.paths import (
    BACKUP_NAME_PATTERN,
    COMMIT_LOG,
    ClusterFolder,
    has_content,
    is_unedited_template,
)
from orchestrator.pki.key_file import RELATIVE
from orchestrator.pki.offsite_keys import REPOSITORY, read_address
from orchestrator.supervisor.shipments import read_shipments, write_shipments


def needs_download(folder: ClusterFolder, keys: Keys, options: RecoveryOptions) -> bool:
    """Return whether ``folder`` is on a new machine that has no backup, and the saved keys name a repository."""
    if options.backup or folder.ca_certificate.exists() or RELATIVE.offsite_keys / REPOSITORY not in keys.saved:
        return False
    directories = folder.backups, *list_backup_directories(folder)
    return not any(any(directory.glob(f"*/{MANIFEST}")) for directory in directories)


def download_apart(folder: ClusterFolder, keys: Keys, options: RecoveryOptions, site: ClusterFolder) -> None:
    """Download into ``site``, and give it a cluster.yaml that refers to no commit log elsewhere.

    ``folder`` is only read. Raises `CommandError` or OSError.
    """
    _fetch(folder, keys, options, site)
    text = re.sub(rb"(?m)^([^#\n]*\bcommit_log[\"']? *:\s+)[^,}\n]+", rb"\1commit-log", site.config.read_bytes())
    atomic_write(site.config, text)


def download(folder: ClusterFolder, keys: Keys, options: RecoveryOptions) -> None:
    """Put the backups into ``folder``, and the commit log where cluster.yaml expects it, unless one is there.

    The caller holds the cluster's lock. An interrupted call can be repeated. Raises `CommandError` or OSError.
    """
    site = ClusterFolder(folder.state / "download.part", folder.config_name)
    shutil.rmtree(site.root, ignore_errors=True)
    try:
        _fetch(folder, keys, options, site)
        config = load_config(site.config)
        for source in sorted((site.root / COMMIT_LOG).iterdir()):
            if has_content(target := config.commit_log(source.name, folder)):
                options.announce(f"{target} already contains a commit log, which is used instead of the download.")
            else:
                _install_log(source, target, folder)
        repository = identify_address(read_address(site.offsite_keys))
        write_shipments(folder, replace(read_shipments(folder), repository=repository))
        if config.backups and folder.root / config.backups.directory != folder.backups:
            options.announce(f"Delete {folder.backups} once the recovered cluster has enough backups of its own.")
        site.backups.rename(folder.backups)  # This comes last, because it tells a repetition not to download.
    finally:
        shutil.rmtree(site.root, ignore_errors=True)


def download_earlier(
    folder: ClusterFolder, options: RecoveryOptions, order: RecoveryOrder, site: ClusterFolder
) -> Iterator[Backup]:
    """Yield the repository's other backups from before the time to go back to, newest first.

    Each one replaces its predecessor in ``site``. Raises `CommandError` or OSError.
    """
    assert order.to_us is not None
    keys = find_keys(folder, options.keys)
    _unpack_keys(keys, site)
    if not (directory := next(filter(read_address, (folder.offsite_keys, site.offsite_keys)), None)):
        return
    options.announce("No local backup is old enough, so the off-site repository is searched.")
    restic = Restic(directory, site.shipment_cache)
    snapshots = [snapshot for snapshot in restic.list_snapshots() if BACKUP in snapshot.tags]
    sources = {name: each.id for each in snapshots for name in each.names if Path(name).match(BACKUP_NAME_PATTERN)}
    limit = datetime.fromtimestamp(order.to_us // 1_000_000, UTC).strftime(NAME_FORMAT)
    names = {name for name in sources if name <= limit} - {backup.path.name for backup in order.backups}
    for name in sorted(names, reverse=True):
        shutil.rmtree(site.backups, ignore_errors=True)
        options.announce(f"Downloading the backup {name}.")
        selection = sources[name], f"--include=/{name}", f"--target={site.backups}"
        restic.run("restore", "--no-lock", *selection, timeout_s=TRANSFER_TIMEOUT_S)
        try:
            yield open_backup(
                site.backups / name, keys.backup, keys.cluster_id, unauthenticated=options.is_unauthenticated
            )
        except BackupError as error:
            if error.problem is not Problem.DAMAGED:  # The earlier ones would have the same problem.
                raise
            options.announce(f"skipping a backup: {error.cause}")
    if sources:
        options.announce(f"The oldest backup in the repository is {min(sources)}.")


def _unpack_keys(keys: Keys, site: ClusterFolder) -> None:
    for name, content in keys.saved.items():
        if name.parent == RELATIVE.offsite_keys:
            atomic_write(site.root / name, content)


def _fetch(folder: ClusterFolder, keys: Keys, options: RecoveryOptions, site: ClusterFolder) -> None:
    """Give ``site`` the newest snapshots, and the cluster.yaml that the recovery will use."""
    _unpack_keys(keys, site)
    restic = Restic(site.offsite_keys, site.shipment_cache)
    snapshots = restic.list_snapshots()
    for tag, noun, target in ((BACKUP, "backups", site.backups), (LOG, "commit log", site.root / COMMIT_LOG)):
        target.mkdir(mode=0o700)
        if snapshot := find_newest(snapshots, tag):
            shipped_at = datetime.fromtimestamp(snapshot.time_s, UTC)
            options.announce(f"Downloading the {noun}, as shipped at {shipped_at:%Y-%m-%d %H:%M:%S} UTC.")
            restic.run("restore", "--no-lock", snapshot.id, f"--target={target}", timeout_s=TRANSFER_TIMEOUT_S)
        elif tag == BACKUP:
            raise CommandError("the repository contains no backup: use newer keys, or pass a backup with --backup")
    # The configuration decides where files are written, so it must come from an authenticated backup.
    quiet = structs.replace(options, announce=lambda _: None)
    backups, _ = quiet.find_backups([site.backups], keys.backup, keys.cluster_id, is_required=True)
    is_provided = folder.config.exists() and not is_unedited_template(folder.config)
    atomic_write(site.config, folder.config.read_bytes() if is_provided else backups[0].read(folder.config_name))


def _install_log(source: Path, target: Path, folder: ClusterFolder) -> None:
    partial = target.with_name(f".{target.name}.part")
    try:
        shutil.rmtree(partial, ignore_errors=True)
        shutil.copytree(source, partial, symlinks=True)
        partial.rename(target)
    except OSError as error:
        raise CommandError(
            f"the commit log cannot be written to {target} ({error.strerror or error}): mount that disk, or create"
            f" that directory's parent for the owner of {folder.root}, and repeat this command"
        ) from error
