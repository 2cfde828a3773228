"""Creates and replaces the cluster's two HMAC keys, whose format `nodes.security.hmac_keys` defines.

``gateway/commit-log.key`` authenticates the commit log, and ``ca/backup.key`` authenticates backups. They are
separate so that a gateway cannot forge a backup, whose configuration a recovery installs.

A certificate can be reissued at any time, but a new HMAC key cannot verify the existing files. Each key therefore
has a ``.fingerprint`` file in ``ca/``, which distinguishes a lost or damaged key from one that never existed.
"""

import os
import secrets
from contextlib import suppress
from pathlib import Path

from nodes.common.errors import CommandError
from nodes.common.files import atomic_write
from nodes.security.hmac_keys import KEY_BYTES, decode_hmac_key, encode_hmac_key, fingerprint
from orchestrator.config.paths import ClusterFolder, require_certificates


def read_hmac_key(folder: ClusterFolder, path: Path) -> bytes | None:
    """Return the key at ``path``, or None if it is missing or does not match its recorded fingerprint."""
    with suppress(FileNotFoundError):
        key, record = decode_hmac_key(path.read_bytes()), folder.fingerprint(path)
        if key and (not record.exists() or record.read_bytes().strip() == fingerprint(key).encode()):
            return key
    return None


def write_hmac_key(folder: ClusterFolder, path: Path, key: bytes | None = None) -> None:
    """Install ``key``, or a new random key, at ``path``."""
    key = key or secrets.token_bytes(KEY_BYTES)
    atomic_write(path, encode_hmac_key(key))
    atomic_write(folder.fingerprint(path), f"{fingerprint(key)}\n".encode())


def create_hmac_keys(folder: ClusterFolder) -> list[Path]:
    """Create the keys that the cluster has never had, and return their paths. Requires the cluster's lock."""
    if _is_operator_copy(folder) or not os.access(folder.certs, os.W_OK):
        return []
    new = [path for path in folder.hmac_keys if not folder.fingerprint(path).exists()]
    for path in new:
        write_hmac_key(folder, path, read_hmac_key(folder, path))  # A crash may have left only the key.
    return new


def explain_lost_key(folder: ClusterFolder, path: Path) -> str:
    """Return what to do about a key that `read_hmac_key` cannot read, as a predicate for the key's path."""
    if _is_operator_copy(folder):
        return "is missing or damaged: repeat `cluster export operator` in the cluster's own directory"
    if not folder.fingerprint(path).exists():
        return "does not exist yet: run `cluster up` while certs/ is writable, or export the deployment again"
    names = " ".join(str(file.relative_to(folder.root)) for file in (path, folder.fingerprint(path)))
    return (
        f"is missing or damaged: extract it from the saved keys with `tar -xf FILE {names}`. If you have no copy,"
        " run `cluster keys rotate` and take a new backup, because new keys cannot verify the existing backups"
    )


def require_hmac_key(folder: ClusterFolder, path: Path) -> bytes:
    """Return the key at ``path``. Raises `CommandError` if it is missing or damaged."""
    if key := read_hmac_key(folder, path):
        return key
    raise CommandError(f"{path} {explain_lost_key(folder, path)}")


def require_backup_key(folder: ClusterFolder) -> bytes:
    """Return the key for a new backup. Raises `CommandError` if the key was lost."""
    require_certificates(folder)
    return require_hmac_key(folder, folder.backup_key)


def _is_operator_copy(folder: ClusterFolder) -> bool:
    deployment = folder.read_deployment()
    return deployment is not None and deployment.is_operator_copy
