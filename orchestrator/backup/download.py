"""Downloads the backups and the commit log from the repository that the saved keys name, for a recovery."""

import shutil
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import yaml
from msgspec import structs

from interbank.text_files import decode_file
from nodes.common.errors import CommandError
from nodes.common.files import atomic_write
from nodes.common.location import MANIFEST
from nodes.recovery.manifest import Backup
from nodes.recovery.options import RecoveryOptions
from nodes.recovery.roll_forward import RecoveryOrder
from orchestrator.admin.storage.disks import list_backup_directories
from orchestrator.backup.keys import Keys, find_keys
from orchestrator.backup.newest_settings import choose_settings
from orchestrator.backup.restic import Restic
from orchestrator.backup.salvage import Salvage
from orchestrator.backup.ship import identify_address
from orchestrator.backup.take import NAME_FORMAT
from orchestrator.config.cluster_yaml import load_config
from orchestrator.config.paths import (
    APPLIED_SETTINGS,
    BACKUP_NAME_PATTERN,
    COMMIT_LOG,
    ClusterFolder,
    has_content,
    is_unedited_template,
)
from orchestrator.pki.key_file import RELATIVE
from orchestrator.pki.offsite_keys import REPOSITORY, read_address
from orchestrator.supervisor.jobs.shipments import read_shipments, write_shipments


def needs_download(folder: ClusterFolder, keys: Keys, options: RecoveryOptions) -> bool:
    """Return whether ``folder`` is on a new machine that has no backup, and the saved keys name a repository."""
    if options.backup or folder.ca_certificate.exists() or RELATIVE.offsite_keys / REPOSITORY not in keys.saved:
        return False
    for directory in folder.backups, *list_backup_directories(folder):
        with suppress(PermissionError):  # On a spare machine, the original's path may belong to somebody else.
            if any(directory.glob(f"*/{MANIFEST}")):
                return False
    return True


def download_apart(folder: ClusterFolder, keys: Keys, options: RecoveryOptions, site: ClusterFolder) -> Salvage:
    """Download into ``site``, and give it a cluster.yaml that refers to no commit log or backups elsewhere.

    ``folder`` is only read. Raises `CommandError` or OSError.
    """
    salvage = _fetch(folder, keys, options, site)
    text = _replace_setting(decode_file(site.config.read_bytes()), "gateway", "commit_log", COMMIT_LOG)
    atomic_write(site.config, _replace_setting(text, "backups", "directory", site.backups.name).encode())
    return salvage


def _replace_setting(text: str, section: str, setting: str, value: str) -> str:
    """Replace a value in a YAML text, if it is there, and leave the way in which the others are written alone."""
    node = yaml.compose(text, yaml.BaseLoader)
    for key in section, setting:
        entries = node.value if isinstance(node, yaml.MappingNode) else ()
        node = next((child for name, child in entries if name.value == key), None)
    return f"{text[: node.start_mark.index]}{value}{text[node.end_mark.index :]}" if node else text


def download(folder: ClusterFolder, keys: Keys, options: RecoveryOptions) -> Salvage:
    """Put the backups into ``folder``, and the commit log where cluster.yaml expects it, unless one is there.

    The caller holds the cluster's lock. An interrupted call can be repeated. Raises `CommandError` or OSError.
    """
    site = ClusterFolder(folder.state / "download.part", folder.config_name)
    shutil.rmtree(site.root, ignore_errors=True)
    try:
        salvage = _fetch(folder, keys, options, site)
        config = load_config(site.config)
        for source in sorted((site.root / COMMIT_LOG).iterdir()):
            if has_content(target := config.commit_log(source.name, folder)):
                options.announce(f"{target} already contains a commit log, which is used instead of the download.")
            else:
                _install_log(source, target, folder)
        if (settings := site.state / APPLIED_SETTINGS).exists():  # The backup may name another place for the log.
            settings.replace(folder.state / APPLIED_SETTINGS)
        repository = identify_address(read_address(site.offsite_keys))
        record = replace(read_shipments(folder), repository=repository)
        if salvage.damage:  # With all shares of the data due, the warning lasts until every share has been read.
            record = replace(record, check_error=" ".join(salvage.damage), read_s=1.0)
            options.announce(f"After the recovery, note that {record.describe_failed_check()}.")
        write_shipments(folder, record)
        site.backups.rename(folder.backups)  # This comes last, because it tells a repetition not to download.
    finally:
        shutil.rmtree(site.root, ignore_errors=True)
    return salvage


def download_earlier(
    folder: ClusterFolder, options: RecoveryOptions, order: RecoveryOrder, site: ClusterFolder
) -> Iterator[Backup]:
    """Yield the repository's other backups from before the time to go back to, newest first.

    Each one replaces its predecessor in ``site``. Raises `CommandError` or OSError.
    """
    assert order.to_us is not None
    keys = find_keys(folder, options.keys)
    unpack_keys(keys, site)
    if not (directory := next(filter(read_address, (folder.offsite_keys, site.offsite_keys)), None)):
        return
    options.announce("No local backup is old enough, so the off-site repository is searched.")
    salvage = Salvage(Restic(directory, site.shipment_cache), keys, options)
    sources = {name for name in salvage.list_backups() if Path(name).match(BACKUP_NAME_PATTERN)}
    limit = datetime.fromtimestamp(order.to_us // 1_000_000, UTC).strftime(NAME_FORMAT)
    names = {name for name in sources if name <= limit} - {backup.path.name for backup in order.backups}
    for name in sorted(names, reverse=True):
        shutil.rmtree(site.backups, ignore_errors=True)
        options.announce(f"Downloading the backup {name}.")
        if salvage.fetch_backup(name, site.backups):
            yield salvage.open_backup(site.backups / name)  # If this fails, it would for the earlier ones too.
    if sources:
        options.announce(f"The oldest backup in the repository is {min(sources)}.")


def fetch_newest(
    salvage: Salvage, keys: Keys, options: RecoveryOptions, site: ClusterFolder, only: str = ""
) -> Backup:
    """Download the backups and the commit log into ``site``, and return the newest backup that can be opened.

    ``only`` is as in `Salvage.fetch_backups`. Raises `CommandError` or OSError.
    """
    site.root.mkdir(mode=0o700, parents=True, exist_ok=True)
    salvage.fetch_backups(site.backups, only)
    if salvage.damage and not any(site.backups.glob(f"*/{MANIFEST}")):
        raise CommandError(f"{' '.join(salvage.damage)} No backup is usable: pass another copy with --backup")
    quiet = structs.replace(options, announce=lambda _: None)
    backups, _ = quiet.find_backups([site.backups], keys.backup, keys.cluster_id, is_required=True)
    # The recovery may have to fall back to a backup that is older, but intact.
    salvage.fetch_log(site.root / COMMIT_LOG, backups[-1] if salvage.has_kept_damaged else backups[0])
    return backups[0]


def download_shipped(folder: ClusterFolder, keys: Keys, options: RecoveryOptions, site: ClusterFolder) -> Salvage:
    """Download the history that a cluster has lost into ``site``. Raises `CommandError` or OSError."""
    if not read_address(folder.offsite_keys):
        raise CommandError(f"{folder.offsite_keys} names no repository: on a new machine, pass only --keys")
    restic = Restic(folder.offsite_keys, site.shipment_cache)
    salvage = Salvage(restic, keys, options, read_shipments(folder).ahead_host)
    fetch_newest(salvage, keys, options, site)
    return salvage


def unpack_keys(keys: Keys, site: ClusterFolder) -> None:
    """Write the saved files that open the repository into ``site``."""
    for name, content in keys.saved.items():
        if name.parent == RELATIVE.offsite_keys:
            atomic_write(site.root / name, content)


def _fetch(folder: ClusterFolder, keys: Keys, options: RecoveryOptions, site: ClusterFolder) -> Salvage:
    """Give ``site`` the newest snapshots, and the cluster.yaml that the recovery will use."""
    unpack_keys(keys, site)
    salvage = Salvage(Restic(site.offsite_keys, site.shipment_cache), keys, options)
    # The configuration decides where files are written, so it must be authenticated.
    backup = fetch_newest(salvage, keys, options, site)
    is_provided = folder.config.exists() and not is_unedited_template(folder.config)
    settings, source, _ = choose_settings(folder, backup, keys.backup, (site.root / COMMIT_LOG).iterdir())
    atomic_write(site.config, folder.config.read_bytes() if is_provided else settings.config)
    if source:
        atomic_write(site.state / APPLIED_SETTINGS, source.read_bytes())
    return salvage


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
