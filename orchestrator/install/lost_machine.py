"""Recovers a lost machine's cluster for `cluster install --keys`. This runs as the service's user.

From the beginning of the recovery until the first shipment, the file `ClusterFolder.installing` contains the ID of
the newest snapshot that the repository had. A later snapshot shows that the old machine was still running.
"""

import os
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import click

from interbank.sanitize import escape_unprintable
from interbank.text_files import decode_file
from nodes.common.errors import CommandError
from nodes.common.files import atomic_write
from nodes.recovery.manifest import find_backups
from nodes.recovery.options import RecoveryOptions
from nodes.recovery.result import RecoveryResult
from orchestrator.backup.download import unpack_keys
from orchestrator.backup.keys import Keys
from orchestrator.backup.newest_settings import choose_settings
from orchestrator.backup.recover_cluster import recover_cluster
from orchestrator.backup.report import describe_plan
from orchestrator.backup.restic import BACKUP, LOG, TRANSFER_TIMEOUT_S, Restic, ResticFailed, Snapshot, find_newest
from orchestrator.config.cluster_yaml import load_config, parse_config
from orchestrator.config.paths import APPLIED_SETTINGS, COMMIT_LOG, ClusterFolder
from orchestrator.config.topology import ClusterConfig
from orchestrator.pki.key_file import RELATIVE
from orchestrator.pki.offsite_keys import REPOSITORY

_MEMORY = "/dev/shm"  # noqa: S108 - The saved keys must not reach a disk before the plan is accepted.


class Preview(NamedTuple):
    """The settings that a recovery would use, and the repository's newest snapshot if it would download."""

    config: ClusterConfig
    newest: Snapshot | None

    def is_later_than(self, folder: ClusterFolder) -> bool:
        """Return whether the repository has changed since the recovery in ``folder`` began."""
        began = folder.installing.read_text() if folder.installing.exists() else ""
        return bool(began and self.newest and self.newest.id != began)


def preview(folder: ClusterFolder, keys: Keys, manifests: bytes | None) -> Preview:
    """Find the newest authentic cluster.yaml, without fetching any database. Raises `CommandError`.

    ``manifests`` is a tar archive of the backups that the administrator has named, without their databases.
    """
    with _scratch() as site:
        snapshots = []
        if manifests is not None:
            subprocess.run(["tar", "-x", "-C", site.backups], input=manifests, check=True)  # noqa: S603, S607
        else:
            restic = _open(keys, site)
            snapshots = restic.list_snapshots()
            for snapshot in (snapshot for snapshot in reversed(snapshots) if BACKUP in snapshot.tags):
                with suppress(ResticFailed):  # The recovery itself reports damage.
                    options = "--no-lock", f"--target={site.backups}", "--exclude=/*/state"
                    restic.run("restore", snapshot.id, *options, timeout_s=TRANSFER_TIMEOUT_S)
                if find_backups(site.backups, keys.backup, keys.cluster_id)[0]:
                    break
        backups, errors = find_backups(site.backups, keys.backup, keys.cluster_id)
        if not backups:
            cause = f" ({errors[-1].cause})".replace(f"{site.backups}/", "") if errors else ""
            raise CommandError(
                f"no backup was found that these keys can authenticate{cause}: use the newest key file, or pass"
                " a directory of backups with --backup"
            )
        logs = site.root / COMMIT_LOG
        if newest_log := find_newest(snapshots, LOG):
            with suppress(ResticFailed):
                options = "--no-lock", f"--target={logs}", f"--include=/*/{APPLIED_SETTINGS}"
                restic.run("restore", newest_log.id, *options, timeout_s=TRANSFER_TIMEOUT_S)
        text = choose_settings(folder, backups[0], keys.backup, logs.glob("*")).settings.config
    config = (
        load_config(folder.config) if folder.config.exists() else parse_config(decode_file(text), folder.config)
    )
    return Preview(config, snapshots[-1] if snapshots else None)


def recover(folder: ClusterFolder, found: Preview, options: RecoveryOptions) -> None:
    """Recover into a directory whose cluster has never run. Raises as `recover_cluster` does."""
    config = found.config
    if found.is_later_than(folder):
        # The directory is last, because it tells a repetition that the logs are outdated.
        for path in (*(log.folder for log in config.commit_logs()), folder.root.resolve()):
            if path.exists() and (path == folder.root.resolve() or not folder.relative(path)):
                kept = path.rename(f"{path}.outdated-{time.time():.0f}")
                options.announce(f"The earlier download is kept as {kept}, which you can delete afterwards.")
    for directory in folder.root.resolve(), folder.state:
        directory.mkdir(mode=0o700, exist_ok=True)
    atomic_write(folder.installing, found.newest.id.encode() if found.newest else b"")
    # A second disk that has survived may name the directory in which the lost machine kept the cluster.
    claims = [log.folder / "owner" for log in config.commit_logs()]
    for claim in (*claims, *([config.backup_directory / ".owner"] if config.backup_directory else [])):
        if claim.exists() and not os.path.lexists(claim.read_bytes().removesuffix(b"\n")):
            claim.unlink()
    result = recover_cluster(folder, options)
    if result.dropped_file:
        options.announce(f"{result.dropped_file} lists the dropped postings.")


def require_silence(folder: ClusterFolder, keys: Keys) -> None:
    """Raise `CommandError` if the old machine has shipped since the recovery began."""
    if began := folder.installing.read_text():
        with _scratch() as site:
            snapshots = _open(keys, site).list_snapshots()
        if snapshots and snapshots[-1].id != began:
            raise CommandError(
                "the old machine has just shipped to the repository, so it is still running, and this cluster was"
                " not started: stop the old machine for good, and repeat this command, which downloads again"
            )


def make_options(actor: str, keys: Path, backup: Path | None, *, accepts_loss: bool) -> RecoveryOptions:
    """Return the options of a recovery that shows its plan on stderr, and asks on stdin."""
    confirm = partial(_confirm, accepts_loss=accepts_loss)
    return RecoveryOptions(
        actor=actor, reason="machine lost", keys=keys, backup=backup, announce=_announce, confirm=confirm
    )


def _announce(line: str) -> None:
    click.echo(f"  {escape_unprintable(line)}", err=True)


def _confirm(plan: RecoveryResult, *, accepts_loss: bool) -> None:
    for line in describe_plan(plan):
        _announce(line)
    if accepts_loss:
        return
    _announce("That is the time of the last payment that has survived. Any later payment is lost.")
    if not click.confirm("Recover this history?", err=True):
        raise CommandError("the cluster was not recovered: repeat this command when you are ready")


@contextmanager
def _scratch() -> Iterator[ClusterFolder]:
    with TemporaryDirectory(prefix="cluster-", dir=_MEMORY) as root:
        site = ClusterFolder(Path(root))
        site.backups.mkdir()
        yield site


def _open(keys: Keys, site: ClusterFolder) -> Restic:
    if RELATIVE.offsite_keys / REPOSITORY not in keys.saved:
        raise CommandError("the key file names no off-site repository: pass a directory of backups with --backup")
    unpack_keys(keys, site)
    return Restic(site.offsite_keys, site.shipment_cache)
