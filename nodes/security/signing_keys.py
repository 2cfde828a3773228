"""The keys for signing logins: the current one, and those retired recently.

``token.key`` holds the private key that signs. When a new key replaces it, the public half of the old one is kept
in ``token.retired.json`` beside it until the last token that it may have signed has expired. Its private half is
deleted:

    {"retired": [{"public_key": "-----BEGIN PUBLIC KEY-----...", "until": 1764033660}]}

``until`` is in whole seconds since 1970. A rotation writes the retired keys first, and a reader reads the signing
key first. So a reader always knows the key of every valid token.
"""

import hashlib
import json
import os
import stat
from base64 import urlsafe_b64encode
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    PublicFormat,
    load_pem_private_key,
    load_pem_public_key,
)

from nodes.common.errors import ConfigError
from nodes.security.json_text import read_json, require_seconds, require_text

_KEY_BYTES_MAX = 64 * 1024
_HOW_TO_RENEW = "delete it and let `cluster up` create another (all users must log in again)"


class RetiredKey(NamedTuple):
    """A key that no longer signs, and until when its tokens are valid, in seconds since 1970."""

    public_key: ec.EllipticCurvePublicKey
    until: int


class TokenKeys(NamedTuple):
    """All keys whose signatures may be valid."""

    signs: ec.EllipticCurvePrivateKey
    retired: tuple[RetiredKey, ...] = ()


def retired_keys_path(path: Path) -> Path:
    """Return the path of the retired keys that belong to the key at ``path``."""
    return path.with_suffix(".retired.json")


def load_token_keys(path: Path) -> TokenKeys:
    """Read the key at ``path``, then the retired ones beside it; raises `ConfigError`."""
    return TokenKeys(load_token_key(path), load_retired(retired_keys_path(path)))


def load_token_key(path: Path) -> ec.EllipticCurvePrivateKey:
    """Read the private key that signs tokens (PEM, P-256); raises `ConfigError`."""
    try:
        with path.open("rb") as file:
            is_private = not stat.S_IMODE(os.fstat(file.fileno()).st_mode) & 0o077
            text = file.read(_KEY_BYTES_MAX)
    except FileNotFoundError as error:
        raise ConfigError(f"the token key {path} is missing: `cluster up` makes it") from error
    except OSError as error:
        raise ConfigError(f"cannot read the token key {path}: {error.strerror}") from error
    if not is_private:
        raise ConfigError(f"the token key {path} can be read by others: chmod 600 it, or {_HOW_TO_RENEW}")
    try:
        key = load_pem_private_key(text, password=None)
    except (ValueError, TypeError, UnsupportedAlgorithm) as error:
        raise ConfigError(f"{path} is not an unencrypted PEM private key: {_HOW_TO_RENEW}") from error
    if not isinstance(key, ec.EllipticCurvePrivateKey) or not isinstance(key.curve, ec.SECP256R1):
        raise ConfigError(f"the key in {path} is not on the curve P-256: {_HOW_TO_RENEW}")
    return key


def load_retired(path: Path) -> tuple[RetiredKey, ...]:
    """Read the retired keys; none if the file does not exist. Raises `ConfigError`."""
    try:
        return tuple(map(_read_row, read_json(path.read_text(encoding="utf-8"))["retired"]))
    except FileNotFoundError:
        return ()
    except OSError as error:
        raise ConfigError(f"cannot read the retired token keys {path}: {error.strerror}") from error
    except (ValueError, KeyError, TypeError, UnsupportedAlgorithm) as error:
        raise ConfigError(
            f"{path} is not a list of retired token keys: {error!r}; delete it (some users must log in again)"
        ) from error


def write_retired(retired: Sequence[RetiredKey]) -> bytes:
    """Return the contents of the file of retired keys."""
    rows = [{"public_key": public_key_to_pem(key), "until": until} for key, until in retired]
    return (json.dumps({"retired": rows}, indent=2) + "\n").encode()


def public_key_to_pem(key: ec.EllipticCurvePublicKey) -> str:
    """Return a public key as PEM."""
    return key.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()


def public_key_from_pem(pem: str) -> ec.EllipticCurvePublicKey:
    """Return the P-256 key of a PEM; raises ValueError."""
    try:
        key = load_pem_public_key(pem.encode())
    except UnsupportedAlgorithm as error:
        raise ValueError("not a public key on the curve P-256") from error
    if not isinstance(key, ec.EllipticCurvePublicKey) or not isinstance(key.curve, ec.SECP256R1):
        raise ValueError("not a public key on the curve P-256")
    return key


def key_id(key: ec.EllipticCurvePublicKey) -> str:
    """Return a key's name, which is derived from the key alone (RFC 7638)."""
    numbers = key.public_numbers()
    x, y = (_encode(number.to_bytes(32)) for number in (numbers.x, numbers.y))
    canonical = json.dumps({"crv": "P-256", "kty": "EC", "x": x, "y": y}, separators=(",", ":"))
    return _encode(hashlib.sha256(canonical.encode()).digest())


def _read_row(row: Any) -> RetiredKey:
    return RetiredKey(public_key_from_pem(require_text(row["public_key"])), require_seconds(row["until"]))


def _encode(content: bytes) -> str:
    return urlsafe_b64encode(content).rstrip(b"=").decode()
