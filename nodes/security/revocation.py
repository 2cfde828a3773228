"""Revoked certificates: a file that is reread when it changes.

    {"revoked": [{"identity": "spiffe://payments.local/bank/HDFC", "before": 1764030000}]}

Every certificate of that identity whose validity begins before that moment (whole seconds since 1970) is
worthless. So nobody needs the serial numbers of all certificates ever issued. A list as in RFC 5280 would have to
name them, and gRPC for Python could not be given one. The validity of a successor begins at that moment or later.

The certificate of a caller is checked on each call (`nodes.rpc.access`). Of the certificate of a server, gRPC
reveals only that a name matched. So a successor has one more name, which says since when it is valid
(`successor_name`), and clients of that identity demand it. An impostor with a revoked key fails the handshake.
"""

from collections.abc import Mapping
from pathlib import Path
from types import MappingProxyType
from typing import Any

from interbank.names import Identity, parse_identity
from nodes.common.errors import ConfigError
from nodes.security.json_text import read_json, require_seconds, require_text

Revoked = Mapping[Identity, int]
"""For each revoked identity: certificates valid from before this moment are revoked, in seconds since 1970."""

NOBODY: Revoked = MappingProxyType({})
_PUT_BACK = (
    "copy it from the cluster's own machine, or copy it from a backup and repeat each later `cluster certs"
    " revoke`; if there is no copy, run `cluster down` and `cluster up` without it, which accepts the revoked"
    " certificates again"
)


class CertificateUnusable(ConfigError):
    """A certificate, its key or the file of revocations cannot be used."""


def load_revocations(path: Path) -> Revoked:
    """Read the file; raises `CertificateUnusable`, even if it is missing: losing it must not undo a revocation."""
    try:
        return MappingProxyType(_read_rows(read_json(path.read_text(encoding="utf-8"))["revoked"]))
    except FileNotFoundError as error:
        raise CertificateUnusable(f"there is no file {path}: {_PUT_BACK}") from error
    except OSError as error:
        raise CertificateUnusable(f"cannot read {path}: {error.strerror}") from error
    except (ValueError, KeyError, TypeError) as error:
        raise CertificateUnusable(f"{path} is not a list of revocations: {error}; {_PUT_BACK}") from error


def successor_name(identity: Identity, since: int) -> str:
    """Return the DNS name of certificates of ``identity`` that are valid from ``since`` or later."""
    return f"r{since}.{identity.tls_name}"


def demanded_name(identity: Identity, revoked: Revoked) -> str:
    """Return the DNS name that clients of ``identity`` demand."""
    since = revoked.get(identity)
    return identity.tls_name if since is None else successor_name(identity, since)


def _read_rows(rows: Any) -> dict[Identity, int]:
    if not isinstance(rows, list):
        raise TypeError("'revoked' must be a list")
    revoked: dict[Identity, int] = {}
    for identity, since in map(_read_row, rows):
        # If somebody has merged two rows for an identity, the later moment counts.
        revoked[identity] = max(since, revoked.get(identity, 0))
    return revoked


def _read_row(row: Any) -> tuple[Identity, int]:
    return parse_identity(require_text(row["identity"])), require_seconds(row["before"])
