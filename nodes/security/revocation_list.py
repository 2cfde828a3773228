"""The signed form of the revocation list, which is the form that is sent over the network.

The signed list is an X.509 CRL with a CRL number (RFC 5280), which ``openssl crl`` can print and verify. It
contains the same entries as revoked.json (see `interbank.tls`). Each entry specifies an identity in its
certificateIssuer extension, and revokes all certificates that were issued to that identity before the entry's
revocation date. The serial numbers in the entries have no meaning, so other programs cannot enforce the list.
"""

import json
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from interbank.names import Identity, parse_identity
from interbank.tls import CertificateError, RevocationList

_END = b"-----END X509 CRL-----\n"
_FILE_BYTES_MAX = 16 * 1024 * 1024
"""A captured process can make its copy of the file larger than the memory of whoever reads it."""
_DATE_MAX = int(datetime(9999, 1, 1, tzinfo=UTC).timestamp())


class SignedList(NamedTuple):
    """A revocation list whose signature has been verified."""

    number: int
    revoked: RevocationList
    pem: bytes


def sign_list(
    authority: x509.Certificate, key: ec.EllipticCurvePrivateKey, number: int, revoked: RevocationList
) -> SignedList:
    """Sign a revocation list. The list is valid for as long as its CA, because revocations are permanent."""
    entries = [
        x509.RevokedCertificateBuilder(serial, datetime.fromtimestamp(min(before, _DATE_MAX), UTC))
        .add_extension(x509.CertificateIssuer([x509.UniformResourceIdentifier(identity.uri)]), critical=True)
        .build()
        for serial, (identity, before) in enumerate(revoked.items(), 1)
    ]
    crl = (
        x509.CertificateRevocationListBuilder(revoked_certificates=entries)
        .issuer_name(authority.subject)
        .last_update(datetime.now(UTC))
        .next_update(authority.not_valid_after_utc)
        .add_extension(x509.CRLNumber(number), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(key.public_key()), critical=False)
        .sign(key, hashes.SHA256())
    )
    return _decode(crl)


def verify_list(pem: bytes, authorities: Sequence[x509.Certificate]) -> SignedList:
    """Parse and return a signed list. Raises ValueError unless one of the ``authorities`` has signed it."""
    try:
        crl = x509.load_pem_x509_crl(pem)
    except ValueError, x509.InvalidVersion:
        raise ValueError("the revocation list is not signed: it must be an X.509 CRL in PEM format") from None
    if not _is_signed_by_any(crl, authorities):
        raise ValueError("the revocation list is not signed by this cluster's authority")
    return _decode(crl)


def load_lists(path: Path, authorities: Sequence[x509.Certificate]) -> list[SignedList]:
    """Return the signed lists in a file, or an empty list if the file does not exist.

    A list is ignored once its CA is no longer trusted, because the certificates that it revokes are then rejected
    anyway. Raises `CertificateError` if the file is damaged or cannot be read.
    """
    try:
        with path.open("rb") as file:
            *blocks, rest = file.read(_FILE_BYTES_MAX).split(_END)
            rest += file.read(1)
        if rest or not blocks:
            raise ValueError("it is incomplete")
        crls = [x509.load_pem_x509_crl(block + _END) for block in blocks]
        return [_decode(crl) for crl in crls if _is_signed_by_any(crl, authorities)]
    except FileNotFoundError:
        return []
    except OSError as error:
        raise CertificateError(f"cannot read {path}: {error.strerror}") from error
    except (ValueError, x509.InvalidVersion) as error:
        raise CertificateError(f"{path} is damaged: delete it, and run `cluster certs renew`") from error


def merge(lists: Iterable[RevocationList]) -> dict[Identity, int]:
    """Return a list that revokes every certificate that any of the ``lists`` revokes."""
    merged: dict[Identity, int] = {}
    for revoked in lists:
        for identity, before in revoked.items():
            merged[identity] = max(before, merged.get(identity, 0))
    return merged


def covers(revoked: RevocationList, other: RevocationList) -> bool:
    """Return whether ``revoked`` revokes everything that ``other`` does."""
    return all(revoked.get(identity, 0) >= min(before, _DATE_MAX) for identity, before in other.items())


def _is_signed_by_any(crl: x509.CertificateRevocationList, authorities: Sequence[x509.Certificate]) -> bool:
    keys = (authority.public_key() for authority in authorities)
    try:
        return any(isinstance(key, ec.EllipticCurvePublicKey) and crl.is_signature_valid(key) for key in keys)
    except ValueError, TypeError, UnsupportedAlgorithm:
        return False


def _decode(crl: x509.CertificateRevocationList) -> SignedList:
    try:
        number = crl.extensions.get_extension_for_class(x509.CRLNumber).value.crl_number
        revoked = {}
        for entry in crl:
            names = entry.extensions.get_extension_for_class(x509.CertificateIssuer).value
            [uri] = names.get_values_for_type(x509.UniformResourceIdentifier)
            revoked[parse_identity(uri)] = int(entry.revocation_date_utc.timestamp())
    except x509.ExtensionNotFound, ValueError:
        raise ValueError("the revocation list was not made by `cluster certs`") from None
    return SignedList(number, revoked, crl.public_bytes(serialization.Encoding.PEM))


def encode_revocations(revoked: RevocationList) -> bytes:
    """Return the content of revoked.json."""
    rows = [{"identity": identity.uri, "before": before} for identity, before in revoked.items()]
    return (json.dumps({"revoked": rows}, indent=2) + "\n").encode()
