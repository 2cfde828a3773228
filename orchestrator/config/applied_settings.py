"""The copy of cluster.yaml and the users file that is kept beside the commit log whenever they take effect.

A backup has these files as they were last night. The copy travels with the log, so a new machine also gets the
changes since then. cluster.yaml can name code to run, so the copy is authenticated with the backups' key, which
the gateway does not have.
"""

import hmac
from functools import partial
from pathlib import Path

from msgspec import Struct, msgpack

from interbank import __version__
from nodes.common.clock import clock
from nodes.common.files import atomic_write
from nodes.common.hung_disk import within_timeout
from orchestrator.config.paths import APPLIED_SETTINGS
from orchestrator.config.topology import ClusterConfig

_TAG_BYTES = 32


class AppliedSettings(Struct, frozen=True):
    """The contents of the files, and the release that has used them. ``users`` is None if that file is unknown."""

    at_us: int
    release: str
    config: bytes
    users: bytes | None = None


def record_settings(config: ClusterConfig, key: bytes) -> None:
    """Write the copy into state/, and into each commit log on this host. Raises OSError."""
    folder = config.folder
    users = config.users.read_bytes() if folder.relative(config.users) and config.users.exists() else None
    document = msgpack.encode(AppliedSettings(clock.wall_us(), __version__, folder.config.read_bytes(), users))
    atomic_write(folder.state / APPLIED_SETTINGS, _authenticate(key, document) + document)
    copy_settings_to_logs(config)


def copy_settings_to_logs(config: ClusterConfig) -> None:
    """Bring each commit log's copy up to date, which it is not if its disk was away. Raises OSError."""
    if not (original := config.folder.state / APPLIED_SETTINGS).exists():
        return
    content = original.read_bytes()
    for log in config.commit_logs():
        within_timeout(log.folder, partial(_update, log.folder / APPLIED_SETTINGS, content))


def _update(path: Path, content: bytes) -> None:
    # Only the gateway creates the directory, because it knows whether the log's disk is mounted.
    if path.parent.is_dir() and not (path.exists() and path.read_bytes() == content):
        atomic_write(path, content, mode=None)


def read_settings(path: Path, key: bytes) -> AppliedSettings:
    """Return the copy in a file. Raises OSError, and ValueError unless ``key`` authenticates it."""
    content = within_timeout(path, path.read_bytes)
    tag, document = content[:_TAG_BYTES], content[_TAG_BYTES:]
    if not hmac.compare_digest(tag, _authenticate(key, document)):
        raise ValueError("it was changed, or was written with another key")
    return msgpack.decode(document, type=AppliedSettings)


def _authenticate(key: bytes, document: bytes) -> bytes:
    # A derived key ensures that no other file's HMAC is valid for this file.
    return hmac.digest(hmac.digest(key, b"interbank applied settings", "sha256"), document, "sha256")
