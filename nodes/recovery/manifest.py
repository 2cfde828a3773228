"""Writes a backup's manifest, and reads a backup through its manifest.

The manifest lists the SHA-256 of every file, and is authenticated with an HMAC whose key is not in the backup.
Anyone may have written to a backup's directory, so its files are read only through `Backup`, which verifies the
same bytes that it returns, and never uses an unlisted file or a symbolic link.

A backup is *unauthenticated* if its HMAC cannot be checked, because its key is lost. A forger can imitate that
case, so such a backup is opened only at the operator's explicit request.
"""

import hmac
import os
import stat
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from enum import StrEnum, auto
from hashlib import file_digest, sha256
from pathlib import Path, PurePath
from typing import BinaryIO, NamedTuple

from msgspec import DecodeError, Raw, Struct, json

from interbank import __version__
from nodes.audit.checkpoint import AuditCheckpoint
from nodes.audit.checks import AuditReport, MoneyTotals
from nodes.common.clock import clock
from nodes.common.errors import CommandError, errors_with_path
from nodes.common.files import atomic_write
from nodes.common.location import MANIFEST
from nodes.common.platform import fsync, reflink
from nodes.common.progress import Progress
from nodes.core.history.hash_chain import ChainHead, genesis_head
from nodes.core.process_names import API, GATEWAY
from nodes.security.hmac_keys import fingerprint

OUTBOX = "outbox"
"""The name under which `Backup.copy_database` finds the shell's outbox."""

_FORMAT = 2
_KIND = "backup manifest"
_CHECKPOINT = "backup-checkpoint.json"
_PARTIAL_CHECKPOINT = "backup-partial-checkpoint.json"
_MANIFEST_BYTES_MAX = 16 * 1024 * 1024
_CHUNK_BYTES = 1024 * 1024
_FULL_AUDIT_INTERVAL_US = 156 * 3_600_000_000
"""Half a day short of a week, so that the seventh daily backup counts however late the first one ended."""
_USE_ANOTHER = "use another copy of this backup, or an earlier backup"


class Problem(StrEnum):
    """Why a backup cannot be used."""

    UNAUTHENTICATED = auto()
    WRONG_KEY = auto()
    OTHER_CLUSTER = auto()
    DAMAGED = auto()
    OLDER_RELEASE = auto()
    NEWER_RELEASE = auto()


class BackupError(CommandError):
    """A backup cannot be used. ``cause`` is the message without the advice."""

    def __init__(self, problem: Problem, cause: str, advice: str = _USE_ANOTHER) -> None:
        super().__init__(f"{cause}: {advice}")
        self.problem, self.cause = problem, cause


class Contents(Struct, frozen=True):
    """The totals from the audit of a backup."""

    money: Mapping[str, MoneyTotals]
    decisions: int
    entries: int
    own_ledgers: Sequence[str]
    absent: Mapping[str, str] = {}
    """The banks that were not read, with the reasons. Their databases are older, and must be rolled forward."""

    @classmethod
    def of(cls, report: AuditReport) -> Contents:
        """Return the part of a clean report that a backup records."""
        return cls(report.money, report.decisions, report.entries, report.own_ledgers, report.absent)


class Manifest(Struct, frozen=True):
    """The contents of backup.json."""

    created_at_us: int
    contents: Contents
    heads: Mapping[str, ChainHead]
    """The last entry of each node's hash chain, by node name."""
    files: Mapping[str, str]
    """The SHA-256 of each file, by its path relative to the backup."""
    cluster_id: str = ""
    key_fingerprint: str = ""
    """Identifies the HMAC's key, so that a wrong key is not reported as an edit."""
    timeline: int = 0
    """The gateway's timeline, or 0 if it is unknown. Release 2.0.0 recorded it only for a stopped cluster."""
    number: int = 0
    """One more than the highest number of the backups that existed beside this one when it was taken."""
    audited_at_us: int = 0
    """When a backup last audited all records, or 0 if that audit lacked a bank or preceded release 3.1."""
    release: str = ""
    """The release that took the backup, or an empty string if it preceded 4.0."""

    def is_full_audit_due(self, now_us: int) -> bool:
        """Return whether the last full audit is about a week old, or lies in the future."""
        return not 0 <= now_us - self.audited_at_us < _FULL_AUDIT_INTERVAL_US

    def predates(self, timeline: int) -> bool:
        """Return whether ``timeline`` began after this backup. A timeline's number is at least its start time."""
        return timeline > (self.timeline or self.created_at_us)


class _Envelope(Struct):
    format: int
    kind: str
    sha256: str
    """Detects accidental damage even if the key is lost."""
    content: Raw
    hmac: str = ""


class Backup(NamedTuple):
    """An opened backup. Its methods raise `BackupError` if a file is missing, unreadable or changed.

    A ``name`` is a path relative to the backup, such as ``state/HDFC.db``.
    """

    path: Path
    manifest: Manifest
    is_authenticated: bool
    """If this is False, the caller must run a full audit, and show the operators that the backup contains."""

    @property
    def nodes(self) -> list[str]:
        """The gateway and the banks whose databases the backup contains."""
        stems = {PurePath(name).stem for name in self.manifest.files} - {API, OUTBOX}
        return sorted(filter(self.has_database, stems))

    @property
    def keep_marker(self) -> Path:
        """The file that exists if a later backup has found that the cluster no longer continues this history."""
        return self.path.with_name(f".keep-{self.path.name}")

    def has(self, name: str) -> bool:
        """Return whether a file belongs to the backup."""
        return name in self.manifest.files

    def has_database(self, node: str) -> bool:
        """Return whether the backup contains the database of a node, of the API, or the `OUTBOX`."""
        return self.has(f"state/{node}.db")

    def read(self, name: str) -> bytes:
        """Return the verified contents of a small file."""
        with _open_regular(self.path / name) as file:
            content = file.read()
        self._verify(name, sha256(content).hexdigest())
        return content

    def read_checkpoint(self, without: Collection[str] = ()) -> AuditCheckpoint | None:
        """Return the newest checkpoint that covers every bank, except possibly those in ``without``.

        If another bank was absent, that is the checkpoint of an earlier backup. Returns None if there is no such
        checkpoint, or if the backup is unauthenticated.
        """
        absent = self.manifest.contents.absent
        name = _PARTIAL_CHECKPOINT if absent and absent.keys() <= set(without) else _CHECKPOINT
        is_usable = self.is_authenticated and self.has(name)
        return json.decode(self.read(name), type=AuditCheckpoint) if is_usable else None

    def copy(self, name: str, target: Path, *, sync: bool = True) -> None:
        """Copy a file to ``target``, which must not exist, and verify the copy. Only its owner can read the copy.

        The copy is durable unless ``sync`` is False. Raises `OSError` if ``target`` cannot be written.
        """
        with _open_regular(self.path / name) as file, errors_with_path(target), create_private(target) as copy:
            try:
                self._verify(
                    name,
                    _hash_file(target) if reflink(file.fileno(), copy.fileno()) else _copy_and_hash(file, copy),
                )
                if sync:
                    fsync(copy.fileno())
            except BaseException:
                target.unlink()
                raise

    def copy_database(self, node: str, target: Path, *, sync: bool = True) -> None:
        """Like `copy`, for one of the databases that `has_database` reports."""
        self.copy(f"state/{node}.db", target, sync=sync)

    def copy_databases(self, nodes: Iterable[str], target: Callable[[str], Path], *, sync: bool = True) -> None:
        """Copy several databases in parallel, each to the path that ``target`` returns for its node."""
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda node: self.copy_database(node, target(node), sync=sync), nodes))

    def verify(self) -> None:
        """Read every file, and compare it with the manifest."""
        for name in self.manifest.files:
            digest = sha256()
            with _open_regular(self.path / name) as file:
                while chunk := file.read(_CHUNK_BYTES):
                    digest.update(chunk)
            self._verify(name, digest.hexdigest())

    def _verify(self, name: str, digest: str) -> None:
        if self.manifest.files.get(name) != digest:
            raise BackupError(Problem.DAMAGED, f"{self.path / name} was changed after the backup was taken")


# -- the manifest ---------------------------------------------------------------


def write_manifest(  # noqa: PLR0913 - the fields of a manifest
    root: Path,
    report: AuditReport,
    key: bytes,
    cluster_id: str,
    timeline: int,
    *,
    number: int = 1,
    previous: Backup | None = None,
    is_audited: bool = False,
) -> Backup:
    """Record that the files in the directory ``root`` have passed the audit that produced ``report``.

    The databases of the absent banks must be those of ``previous``, or else be empty. ``is_audited`` says that the
    live records from before ``previous`` have been audited too.
    """
    assert report.checkpoint is not None
    atomic_write(root / (_PARTIAL_CHECKPOINT if report.absent else _CHECKPOINT), json.encode(report.checkpoint))
    if report.absent and previous and previous.has(_CHECKPOINT):
        atomic_write(root / _CHECKPOINT, previous.read(_CHECKPOINT))
    names = sorted(str(path.relative_to(root)) for path in root.rglob("*") if path.is_file())
    with ThreadPoolExecutor() as pool:
        files = dict(zip(names, pool.map(_hash_file, map(root.joinpath, names)), strict=True))
    older = previous.manifest.heads if previous else {}
    heads = {**report.checkpoint.heads, **{bank: older.get(bank) or genesis_head(bank) for bank in report.absent}}
    now_us = clock.wall_us()
    audited_at_us = 0 if report.absent else now_us
    if previous and not is_audited:
        audited_at_us = previous.manifest.audited_at_us
    manifest = Manifest(
        now_us,
        Contents.of(report),
        heads,
        files,
        cluster_id,
        fingerprint(key),
        timeline,
        number,
        audited_at_us,
        __version__,
    )
    content = json.encode(manifest)
    envelope = _Envelope(_FORMAT, _KIND, sha256(content).hexdigest(), Raw(content), _sign(key, content))
    atomic_write(root / MANIFEST, json.encode(envelope) + b"\n")
    return Backup(root.resolve(), manifest, is_authenticated=True)


def find_backups(
    where: Path | Iterable[Path], key: bytes | None, cluster_id: str = "", *, unauthenticated: bool = False
) -> tuple[list[Backup], list[BackupError]]:
    """Open the backup at each path, or all backups inside that directory. See `open_backup`.

    Returns the usable backups, the latest in the history first, and an error for each of the others.
    """

    def is_backup(directory: Path) -> bool:
        return any(os.path.lexists(directory / name) for name in (MANIFEST, _CHECKPOINT, _PARTIAL_CHECKPOINT))

    paths: list[Path] = []
    for path in [where] if isinstance(where, Path) else where:
        paths += sorted(filter(is_backup, path.glob("*"))) or filter(is_backup, [path])
    backups, errors = [], []
    for candidate in dict.fromkeys(map(Path.resolve, paths)):  # A link such as `latest` is no further backup.
        try:
            backups.append(open_backup(candidate, key, cluster_id, unauthenticated=unauthenticated))
        except BackupError as error:
            errors.append(error)
    return _sort_by_position(backups), errors


def _sort_by_position(backups: Collection[Backup]) -> list[Backup]:
    """Sort backups by how far their history reaches, because a backup may have been taken with a wrong clock.

    The backups of a history that was rolled back come after the others. Unauthenticated backups come last, because
    their manifests may be forged.
    """
    timelines = {0, *(backup.manifest.timeline for backup in backups if backup.is_authenticated)}

    def position(backup: Backup) -> tuple[int, ...]:
        manifest = backup.manifest
        timeline = manifest.timeline or max(
            (known for known in timelines if not manifest.predates(known)), default=0
        )
        entry = manifest.heads[GATEWAY].number
        is_continued = not backup.keep_marker.exists()
        # Webhook endpoints and the configuration can change without a new chain entry.
        return backup.is_authenticated, is_continued, timeline, entry, manifest.number, manifest.created_at_us

    return sorted(backups, key=position, reverse=True)


def open_backup(path: Path, key: bytes | None, cluster_id: str = "", *, unauthenticated: bool = False) -> Backup:
    """Read the manifest of the backup at ``path``, and authenticate it with ``key``. Raises `BackupError`.

    ``key`` is None if it is lost, and ``cluster_id`` is empty if it is unknown. With ``unauthenticated``, a backup
    whose HMAC cannot be checked is accepted, unless it is evidently damaged or belongs to another cluster.
    """
    path = path.resolve()
    envelope, manifest = _read_manifest(path / MANIFEST)
    if key and hmac.compare_digest(envelope.hmac.encode(), _sign(key, bytes(envelope.content)).encode()):
        return _verify_small_files(Backup(path, manifest, is_authenticated=True))
    if key and manifest.key_fingerprint == fingerprint(key):
        raise BackupError(Problem.DAMAGED, f"{path / MANIFEST} was changed after the backup was taken")
    if cluster_id and manifest.cluster_id and manifest.cluster_id != cluster_id:
        advice = "choose a backup of this cluster, or use an empty directory and the other cluster's --keys"
        raise BackupError(Problem.OTHER_CLUSTER, f"{path} is a backup of another cluster", advice)
    problem = Problem.WRONG_KEY if key else Problem.UNAUTHENTICATED
    cause = "it was taken with a different key" if key else "its key is not in this directory"
    advice = (
        "pass --keys with the file that `cluster keys save` wrote when this backup's key was in use; if"
        " that file is lost, but the backup is yours and nobody else could write to it, repeat the command with"
        " --unauthenticated, which audits all records, and check the operators that it lists"
    )
    if not unauthenticated:
        raise BackupError(problem, f"{path} cannot be authenticated, because {cause}", advice)
    return Backup(path, manifest, is_authenticated=False)


def _verify_small_files(backup: Backup) -> Backup:
    """Refuse an edited configuration even if the caller does not need it, because the edit is a sign of attack."""
    for name in backup.manifest.files:
        if not name.startswith("state/"):
            backup.read(name)
    return backup


def _sign(key: bytes, content: bytes) -> str:
    return hmac.new(key, f"{_KIND} {_FORMAT}\n".encode() + content, sha256).hexdigest()


def _read_manifest(path: Path) -> tuple[_Envelope, Manifest]:
    try:
        with _open_regular(path) as file:
            envelope = json.decode(file.read(_MANIFEST_BYTES_MAX), type=_Envelope)
        if envelope.format < _FORMAT:
            cause = f"{path.parent} was taken by a release before 2.0 and was left unchanged"
            raise BackupError(Problem.OLDER_RELEASE, cause, "restore it with that release, or use a later backup")
        if envelope.format > _FORMAT:
            cause = f"{path} is damaged, or was written by a newer release"
            raise BackupError(Problem.NEWER_RELEASE, cause, "use that release, or another backup")
        if (envelope.kind, envelope.sha256) != (_KIND, sha256(envelope.content).hexdigest()):
            raise BackupError(Problem.DAMAGED, f"{path} was changed after the backup was taken")
        manifest = json.decode(envelope.content, type=Manifest)
    except (DecodeError, UnicodeDecodeError, RecursionError, OSError) as error:
        raise BackupError(Problem.DAMAGED, f"{path} is damaged ({error})") from error
    if any(name.startswith("/") or ".." in name.split("/") or "\0" in name for name in manifest.files):
        raise BackupError(Problem.DAMAGED, f"{path} refers to a file outside the backup")
    if GATEWAY not in manifest.heads:
        raise BackupError(Problem.DAMAGED, f"{path} does not describe the gateway's database")
    return envelope, manifest


# -- files ----------------------------------------------------------------------


def create_private(path: Path) -> BinaryIO:
    """Create a file that only its owner can read, without calling chmod, which a share may refuse."""
    return open(path, "xb", opener=lambda name, flags: os.open(name, flags, 0o600))


def _open_regular(path: Path) -> BinaryIO:
    try:
        if os.path.realpath(path) == str(path) and stat.S_ISREG(path.lstat().st_mode):
            # The flags cover a file that is replaced by a link or a named pipe at this moment.
            return open(
                path, "rb", opener=lambda name, flags: os.open(name, flags | os.O_NOFOLLOW | os.O_NONBLOCK)
            )
    except OSError as error:
        raise _unreadable(path, error) from error
    raise BackupError(Problem.DAMAGED, f"{path} is a symbolic link, or is not a regular file")


def _unreadable(path: Path | str, error: OSError) -> BackupError:
    return BackupError(Problem.DAMAGED, f"{path} is missing or unreadable ({error.strerror})")


def _copy_and_hash(source: BinaryIO, target: BinaryIO) -> str:
    def read() -> bytes:
        try:
            return source.read(_CHUNK_BYTES)
        except OSError as error:
            raise _unreadable(source.name, error) from error

    digest = sha256()
    with Progress(f"copying {Path(source.name).name}", os.fstat(source.fileno()).st_size) as progress:
        for chunk in progress.track(iter(read, b"")):
            digest.update(chunk)
            target.write(chunk)
    target.flush()
    return digest.hexdigest()


def _hash_file(path: Path) -> str:
    with path.open("rb") as file:
        return file_digest(file, sha256).hexdigest()
