"""The record of the keys that the CA has certified, ``ca/issued.json``, so that no revoked key is signed again.

The revocation list contains identities and times, not keys. A key counts as revoked if the list covers any
certificate that was issued for that key. The record therefore also works for the revocations that a restored
cluster learns from its nodes.
"""

from collections.abc import Iterable
from contextlib import suppress
from hashlib import sha256

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from msgspec import DecodeError, Struct, json

from interbank.tls import CertificateError, RevocationList, certificate_identity, load_revocations
from nodes.common.files import atomic_write
from orchestrator.config.paths import ClusterFolder
from orchestrator.pki.x509 import load_certificates, valid_from


class IssuedKey(Struct, frozen=True, order=True):
    """One certificate: its start as a Unix time, its SPIFFE ID, and the SHA-256 hash of its public key."""

    valid_from: int
    identity: str
    key_sha256: str


def load_issued_keys(folder: ClusterFolder) -> set[IssuedKey]:
    """Return the recorded keys, plus the keys of the certificates on disk, which may predate the record.

    Raises `CertificateError` if the record is damaged.
    """
    in_folder = (certificate for path in folder.certs.glob("*/*.crt") for certificate in load_certificates(path))
    return _load_record(folder) | _describe(in_folder)


def record_keys(folder: ClusterFolder, certificates: Iterable[x509.Certificate]) -> None:
    """Add ``certificates``, and the certificates on disk, to the record. Raises `CertificateError`."""
    _extend_record(folder, load_issued_keys(folder) | _describe(certificates))


def copy_record(source: ClusterFolder, target: ClusterFolder) -> None:
    """Add the keys that ``source`` knows to the record of ``target``. Raises `CertificateError`."""
    _extend_record(target, load_issued_keys(source))


def learn_keys(folder: ClusterFolder, certificates: Iterable[x509.Certificate] = ()) -> None:
    """Do the same as `record_keys`, but ignore a damaged or read-only record, which must not stop a revocation."""
    with suppress(CertificateError, OSError):
        record_keys(folder, certificates)


def is_key_revoked(
    folder: ClusterFolder, key: CertificatePublicKeyTypes, *, assuming: RevocationList | None = None
) -> bool:
    """Return whether a certificate for ``key`` was revoked, under any name. Raises `CertificateError`.

    The revocations in ``assuming`` are used instead of the folder's list.
    """
    revoked = assuming or load_revocations(folder.revoked)
    revoked_before = {identity.uri: before for identity, before in revoked.items()}
    key_sha256 = _hash_key(key)
    return any(
        issued.key_sha256 == key_sha256 and issued.valid_from < revoked_before.get(issued.identity, 0)
        for issued in load_issued_keys(folder)
    )


def _extend_record(folder: ClusterFolder, issued: set[IssuedKey]) -> None:
    if not issued <= (recorded := _load_record(folder)):
        atomic_write(folder.issued_keys, json.format(json.encode(sorted(recorded | issued))) + b"\n", mode=0o644)


def _load_record(folder: ClusterFolder) -> set[IssuedKey]:
    try:
        return json.decode(folder.issued_keys.read_bytes(), type=set[IssuedKey])
    except FileNotFoundError:
        return set()
    except DecodeError as error:
        raise CertificateError(
            f"{folder.issued_keys} is damaged: restore it from a backup, or delete it. If you delete it,"
            " `cluster certs sign` no longer recognizes the keys of replaced certificates as revoked"
        ) from error


def _describe(certificates: Iterable[x509.Certificate]) -> set[IssuedKey]:
    return {
        IssuedKey(valid_from(certificate), identity.uri, _hash_key(certificate.public_key()))
        for certificate in certificates
        if (identity := certificate_identity(certificate))
    }


def _hash_key(key: CertificatePublicKeyTypes) -> str:
    return sha256(key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)).hexdigest()
