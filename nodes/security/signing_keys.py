"""The keys for tokens: the current signing key, and the public keys of recently retired signing keys.

``token.key`` contains the signing key. After a rotation, ``token.retired.json`` in the same directory stores the
previous public key, with the Unix time at which the last token signed by that key expires::

    {"retired": [{"public_key": "-----BEGIN PUBLIC KEY-----...", "until": 1764033660}]}

A rotation writes the retired keys first, and a reader reads the signing key first. This order ensures that a
reader always has the key for every valid token.
"""

import hashlib
import json
from base64 import urlsafe_b64encode
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    PublicFormat,
    load_pem_private_key,
    load_pem_public_key,
)

from interbank.text_files import decode_file
from interbank.tls import check_key_permissions
from nodes.common.errors import ConfigError

_HOW_TO_REPLACE = (
    "delete it and let `cluster up` create another (all users must log in again), or export the deployment again"
)


class RetiredKey(NamedTuple):
    """A key that no longer signs, and the Unix time until which its tokens are accepted."""

    public_key: ec.EllipticCurvePublicKey
    until: int


class TokenKeys(NamedTuple):
    """All keys whose signatures may be valid."""

    signing_key: ec.EllipticCurvePrivateKey
    retired: tuple[RetiredKey, ...] = ()


def retired_keys_path(path: Path) -> Path:
    """Return the path of the retired keys that belong to the signing key at ``path``."""
    return path.with_suffix(".retired.json")


def load_token_keys(path: Path) -> TokenKeys:
    """Read the signing key at ``path``, then the retired keys beside it; raises `ConfigError`."""
    return TokenKeys(load_token_key(path), load_retired_keys(retired_keys_path(path)))


def load_token_key(path: Path) -> ec.EllipticCurvePrivateKey:
    """Read the signing key (PEM, P-256). Raises `ConfigError` if it is unusable or readable by other users."""
    try:
        pem, status = path.read_bytes(), path.stat()
    except OSError as error:
        raise ConfigError(
            f"cannot read the token key {path}: {error.strerror}; run `cluster up`, or export the deployment again"
            " and copy its files to this host"
        ) from error
    if problem := check_key_permissions(path, status):
        raise ConfigError(f"the token key {problem}, or {_HOW_TO_REPLACE}")
    try:
        key = load_pem_private_key(decode_file(pem).encode(), password=None)
    except (ValueError, TypeError, UnsupportedAlgorithm) as error:
        raise ConfigError(f"{path} is not an unencrypted PEM private key: {_HOW_TO_REPLACE}") from error
    if not isinstance(key, ec.EllipticCurvePrivateKey) or not isinstance(key.curve, ec.SECP256R1):
        raise ConfigError(f"the key in {path} is not on the curve P-256: {_HOW_TO_REPLACE}")
    return key


def load_retired_keys(path: Path) -> tuple[RetiredKey, ...]:
    """Read the retired keys; there are none if the file does not exist. Raises `ConfigError`."""
    try:
        rows = json.loads(path.read_bytes())["retired"]
        return tuple(RetiredKey(public_key_from_pem(str(row["public_key"])), int(row["until"])) for row in rows)
    except FileNotFoundError:
        return ()
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise ConfigError(
            f"{path} is not a list of retired token keys: {error!r}; delete it (some users must log in again)"
        ) from error


def encode_retired_keys(retired: Sequence[RetiredKey]) -> bytes:
    """Return the content of the file that `load_retired_keys` reads."""
    rows = [{"public_key": public_key_to_pem(key), "until": until} for key, until in retired]
    return (json.dumps({"retired": rows}, indent=2) + "\n").encode()


def public_key_to_pem(key: ec.EllipticCurvePublicKey) -> str:
    """Return a public key as PEM."""
    return key.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()


def public_key_from_pem(pem: str) -> ec.EllipticCurvePublicKey:
    """Return the P-256 public key in ``pem``; raises ValueError."""
    try:
        key = load_pem_public_key(pem.encode())
    except UnsupportedAlgorithm as error:
        raise ValueError("not a public key on the curve P-256") from error
    if not isinstance(key, ec.EllipticCurvePublicKey) or not isinstance(key.curve, ec.SECP256R1):
        raise ValueError("not a public key on the curve P-256")
    return key


def key_id(key: ec.EllipticCurvePublicKey) -> str:
    """Return the ``kid`` of a key: its JWK thumbprint (RFC 7638)."""
    numbers = key.public_numbers()
    x, y = (_base64url(number.to_bytes(32)) for number in (numbers.x, numbers.y))
    canonical = json.dumps({"crv": "P-256", "kty": "EC", "x": x, "y": y}, separators=(",", ":"))
    return _base64url(hashlib.sha256(canonical.encode()).digest())


def _base64url(content: bytes) -> str:
    return urlsafe_b64encode(content).rstrip(b"=").decode()
