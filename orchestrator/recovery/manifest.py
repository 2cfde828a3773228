"""The manifest of a backup, which records that its files passed an audit and which backup it is based on.

A full backup contains a database for each node. An incremental backup contains only the records added since its
*previous* backup, which it identifies by the checksum of that backup's manifest. A *chain* consists of a full
backup and a sequence of incremental backups, each based on the one before.
"""

import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple

from msgspec import Struct

from nodes.audit.checkpoint import CHECKPOINT_KIND, AuditCheckpoint
from nodes.audit.checks import AuditReport
from nodes.common.clock import clock
from nodes.common.progress import Progress
from nodes.core.hash_chain import ChainHead
from orchestrator.config.paths import MANIFEST, ClusterFolder
from orchestrator.ops.audit import Contents
from orchestrator.ops.checked_files import read_checked, write_checked
from orchestrator.output.errors import CommandError

_KIND = "backup manifest"
_CHECKPOINT = "backup-checkpoint.json"
_CHUNK_BYTES = 1024 * 1024
_RESTORE_ANOTHER = "restore another copy of this backup, or an earlier backup"
_TAKE_FULL = "take a full backup by omitting --since"


class Previous(Struct, frozen=True):
    """The backup that an incremental backup is based on.

    ``path`` is relative to the directory that contains the incremental backup.
    """

    path: str
    sha256: str


class Manifest(Struct, frozen=True):
    """The contents of backup.json.

    The configuration files have no checksums, because an operator must be able to edit them to rehearse a restore.
    """

    created_at_us: int
    contents: Contents
    heads: Mapping[str, ChainHead]
    """The last entry of each node's hash chain, by node name."""
    files: Mapping[str, str]
    """The SHA-256 of each file in state/, by its name."""
    keys: Mapping[str, str]
    """The SHA-256 of each file in certs/, by its path relative to that directory."""
    checkpoint_sha256: str
    previous: Previous | None = None


class Backup(NamedTuple):
    """A backup's directory, its manifest, and the checksum of that manifest."""

    path: Path
    manifest: Manifest
    sha256: str

    def read_checkpoint(self) -> AuditCheckpoint:
        """Return the audit checkpoint from which the next incremental backup starts. Raises `CommandError`."""
        path = self.path / _CHECKPOINT
        checkpoint, digest = read_checked(path, AuditCheckpoint, CHECKPOINT_KIND, _TAKE_FULL)
        if digest != self.manifest.checkpoint_sha256:
            raise CommandError(f"{path} does not belong to this backup: {_TAKE_FULL}")
        return checkpoint


def write_manifest(backup: ClusterFolder, report: AuditReport, previous: Backup | None, target: Path) -> None:
    """Record that the files of ``backup``, which is about to be renamed to ``target``, have passed an audit."""
    assert report.checkpoint is not None
    paths = sorted(backup.state.iterdir())
    with Progress("computing the checksums", sum(path.stat().st_size for path in paths)) as progress:
        files = {path.name: _hash_file(path, progress) for path in paths}
    link = Previous(os.path.relpath(previous.path, target.parent.resolve()), previous.sha256) if previous else None
    checkpoint_sha256 = write_checked(backup.root / _CHECKPOINT, report.checkpoint, CHECKPOINT_KIND)
    manifest = Manifest(
        clock.wall_us(),
        Contents.of(report),
        report.checkpoint.heads,
        files,
        _hash_keys(backup),
        checkpoint_sha256,
        link,
    )
    write_checked(backup.root / MANIFEST, manifest, _KIND)


def find_newest(path: Path) -> Backup:
    """Return the backup at ``path``, or the newest backup inside that directory. Raises `CommandError`."""
    if (path / MANIFEST).exists():
        return _read(path, _TAKE_FULL)
    if newest := max(_backups_in(path), key=lambda backup: backup.manifest.created_at_us, default=None):
        return newest
    raise CommandError(f"{path} contains no backup on which to base an incremental backup: {_TAKE_FULL}")


def find_chain(path: Path) -> list[Backup]:
    """Return all backups needed to restore the backup at ``path``, oldest first. Raises `CommandError`."""
    chain = [_read(path, _RESTORE_ANOTHER)]
    while previous := chain[-1].manifest.previous:
        chain.append(_find_previous(chain[-1].path, previous))
    return chain[::-1]


def verify_file(backup: Backup, name: str, digest: str) -> None:
    """Raise `CommandError` unless ``digest`` is the SHA-256 that the file ``name`` had when it was audited."""
    if digest != backup.manifest.files[name]:
        advice = _RESTORE_ANOTHER
        if not backup.manifest.previous:
            advice += (
                f"; if you have started a cluster in that directory, delete its {MANIFEST} so that the restore"
                " audits the databases instead of verifying their checksums"
            )
        raise CommandError(f"{backup.path / 'state' / name} was changed after the backup was taken: {advice}")


def verify_keys(backup: Backup, copy: ClusterFolder) -> None:
    """Raise `CommandError` unless ``copy`` has the certificates and keys that the backup was taken with."""
    found = _hash_keys(copy)
    if wrong := sorted(name for name, digest in backup.manifest.keys.items() if found.get(name) != digest):
        raise CommandError(
            f"{ClusterFolder(backup.path).certs / wrong[0]} is missing, or was changed after the backup was taken:"
            f" {_RESTORE_ANOTHER}"
        )


def _hash_keys(folder: ClusterFolder) -> dict[str, str]:
    paths = sorted(path for path in folder.certs.rglob("*") if path.is_file())
    return {str(path.relative_to(folder.certs)): sha256(path.read_bytes()).hexdigest() for path in paths}


def _find_previous(path: Path, previous: Previous) -> Backup:
    """Find the previous backup at its recorded path, or next to this backup if it was moved or renamed."""
    expected = Path(os.path.normpath(path.parent / previous.path))
    problem = f"{expected} is missing"
    if expected.exists():
        try:
            if (found := _read(expected, "it cannot be used")).sha256 == previous.sha256:
                return found
            problem = f"{expected} is a different backup"
        except CommandError as error:
            problem = str(error)
    for found in _backups_in(path.parent):
        if found.sha256 == previous.sha256:
            return found
    raise CommandError(
        f"{path} is an incremental backup and requires the previous backup, but {problem}; put the previous"
        f" backup into {path.parent}, or restore an earlier backup"
    )


def _backups_in(folder: Path) -> Iterator[Backup]:
    for manifest in folder.glob(f"*/{MANIFEST}"):
        with suppress(CommandError):
            yield _read(manifest.parent, "")


def _read(path: Path, advice: str) -> Backup:
    manifest, digest = read_checked(path / MANIFEST, Manifest, _KIND, advice)
    if any(Path(name).name != name or name == ".." for name in (*manifest.files, *manifest.heads)):
        raise CommandError(f"{path / MANIFEST} refers to a file outside the backup: {advice}")
    return Backup(path.resolve(), manifest, digest)


def _hash_file(path: Path, progress: Progress) -> str:
    digest = sha256()
    with path.open("rb") as file:
        for chunk in progress.track(iter(lambda: file.read(_CHUNK_BYTES), b"")):
            digest.update(chunk)
    return digest.hexdigest()
