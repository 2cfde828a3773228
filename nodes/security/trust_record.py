"""The file ``revocations`` in a commit log's directory, which lists the trusted CAs and the revoked certificates.

The commit log is shipped far more often than backups are taken or keys are saved. This file travels with the log,
so that a recovery on a new machine does not readmit a certificate or a CA that was withdrawn in between. The
signed revocation list cannot serve this purpose, because a revocation does not require the CA's key.

The first line is the HMAC-SHA256, under the commit log's key, of the JSON document that follows.
"""

import hmac
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from cryptography import x509
from msgspec import DecodeError, Struct, json

from interbank.names import parse_identity
from interbank.tls import RevocationList
from nodes.common.errors import CommandError
from nodes.common.hung_disk import within_timeout

TRUST_RECORD_NAME = "revocations"


class TrustRecord(NamedTuple):
    """The CAs that the cluster trusted at some moment, and the certificates that it had revoked by then."""

    authorities: list[x509.Certificate]
    revoked: RevocationList

    @property
    def version(self) -> int:
        """A number that grows with each revocation, and whenever a CA is replaced.

        The commit log's head files record it, which reveals a file that was deleted or replaced by an older one.
        """
        starts = (int(ca.not_valid_before_utc.timestamp()) for ca in self.authorities)
        return min(starts, default=0) + sum(self.revoked.values())

    def has_replaced(self, ca: x509.Certificate) -> bool:
        """Return whether this record trusts, instead of ``ca``, another CA that is at least as new."""
        return ca not in self.authorities and any(
            other.not_valid_before_utc >= ca.not_valid_before_utc for other in self.authorities
        )


class _Document(Struct):
    ca_pem: bytes
    revoked: dict[str, int]


def encode_trust_record(key: bytes, ca_pem: bytes, revoked: RevocationList) -> bytes:
    """Return the content of the file."""
    document = json.encode(_Document(ca_pem, {identity.uri: before for identity, before in revoked.items()}))
    return _authenticate(key, document) + b"\n" + document


def decode_trust_record(key: bytes | None, content: bytes) -> TrustRecord:
    """Parse the file, and verify its HMAC unless ``key`` is None. Raises ValueError."""
    tag, _, encoded = content.partition(b"\n")
    if key is not None and not hmac.compare_digest(tag, _authenticate(key, encoded)):
        raise ValueError("it was changed, or was written with another key")
    try:
        document = json.decode(encoded, type=_Document)
        revoked = {parse_identity(uri): before for uri, before in document.revoked.items()}
        return TrustRecord(x509.load_pem_x509_certificates(document.ca_pem), revoked)
    except DecodeError, ValueError, x509.InvalidVersion:
        raise ValueError("it is damaged") from None


def _authenticate(key: bytes, document: bytes) -> bytes:
    # A derived key ensures that no other file's HMAC is valid for this file.
    return hmac.digest(hmac.digest(key, b"interbank trust record", "sha256"), document, "sha256").hex().encode()


def read_trust_records(logs: Sequence[Path], key: bytes | None, *, unauthenticated: bool) -> Iterator[TrustRecord]:
    """Yield the records in these commit log directories. Raises `CommandError` if one cannot be verified."""
    for path in (log / TRUST_RECORD_NAME for log in logs):
        try:
            content = within_timeout(path, path.read_bytes)
            # A record can only withdraw trust, so an unverified record is safer than none.
            yield decode_trust_record(None if unauthenticated else key, content)
        except FileNotFoundError:
            continue
        except OSError as error:
            raise CommandError(
                f"the commit log in {path.parent} cannot be read ({error.strerror}): give this user access to it,"
                " or provide a cluster.yaml whose `gateway.commit_log` names your copy of the log"
            ) from error
        except ValueError as error:
            raise CommandError(
                f"{path} cannot be used, because {error}: check that the commit log and the keys belong together."
                " If they do, move the file away, and afterwards repeat every certificate revocation since the"
                " backup"
            ) from error
