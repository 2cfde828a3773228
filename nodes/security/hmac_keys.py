"""The secret keys that authenticate the commit log and the manifests of backups with HMAC-SHA256.

A key file contains 256 random bits as one line of hexadecimal digits, as ``openssl rand -hex 32`` prints them.
"""

import hmac
import re
from pathlib import Path

from interbank.tls import check_key_permissions
from nodes.common.errors import ConfigError

KEY_BYTES = 32
COMMIT_LOG_KEY_NAME = "commit-log.key"
"""The name of the commit log's key, which the gateway expects in the directory of its token key."""

_REMEDY = "run `cluster up`, or export the deployment again and copy its files to this host"


def encode_hmac_key(key: bytes) -> bytes:
    """Return the content of a key file."""
    return f"{key.hex()}\n".encode()


def decode_hmac_key(content: bytes) -> bytes | None:
    """Return the key in the content of a key file, or None if the content is not a key."""
    return bytes.fromhex(content.decode()) if re.fullmatch(rb"[0-9a-f]{64}\s*", content) else None


def load_hmac_key(path: Path) -> bytes:
    """Read a key. Raises `ConfigError` if the file is missing, invalid, or readable by other users."""
    try:
        key, status = decode_hmac_key(path.read_bytes()), path.stat()
    except OSError as error:
        raise ConfigError(f"cannot read the HMAC key {path}: {error.strerror}; {_REMEDY}") from error
    if problem := check_key_permissions(path, status):
        raise ConfigError(f"the HMAC key {problem}")
    if key is None:
        raise ConfigError(f"{path} does not contain an HMAC key: {_REMEDY}")
    return key


def fingerprint(key: bytes) -> str:
    """Return 16 hexadecimal digits that identify a key without revealing it."""
    return hmac.digest(key, b"interbank key fingerprint", "sha256").hex()[:16]
