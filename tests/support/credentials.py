"""Credentials that can be invalid on purpose: a CA in a folder, its certificates, and forged tokens."""

import json
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import jwt
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.utils import decode_dss_signature, encode_dss_signature
from cryptography.x509.oid import ExtendedKeyUsageOID

from interbank.names import Identity, PeerKind
from interbank.tls import RevocationList, Tls, TlsFiles, direct_name, load_tls, reissued_name
from nodes.security.hmac_keys import COMMIT_LOG_KEY_NAME, encode_hmac_key
from nodes.security.private_keys import generate_key, key_pem
from nodes.security.revocation_list import sign_list
from orchestrator.pki.x509 import (
    KeyPair,
    Validity,
    alternative_names,
    certificate_pem,
    create_ca,
    create_leaf,
    distinguished_name,
    serial_of,
    sign_leaf,
    write_pair,
)

CLUSTER = "payments.test"
_BOTH_USAGES = (ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH)
_DAYS = (-1, 90)
_P256_ORDER = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
_ECDSA_WITH_SHA256 = bytes.fromhex("300a06082a8648ce3d040302")


class Authority:
    """A CA that writes its certificate and its leaves into ``folder``."""

    def __init__(self, folder: Path, cluster: str = CLUSTER) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.folder = folder
        self.cluster = cluster
        self._pair = create_ca(distinguished_name(f"{cluster} test CA"), _validity(_DAYS))
        self.serial = serial_of(self._pair.certificate)
        self.ca = folder / "ca.crt"
        self.ca.write_bytes(certificate_pem(self._pair.certificate))

    def identity(self, kind: PeerKind, name: str = "") -> Identity:
        return Identity(self.cluster, kind, name)

    def tls(self, kind: PeerKind, name: str = "") -> Tls:
        return load_tls(self.leaf(self.identity(kind, name)), kind=kind, name=name or None)

    def leaf(
        self,
        identity: Identity,
        *,
        uris: list[str] | None = None,
        common_name: str = "test",
        days: tuple[int, int] = _DAYS,
        file_name: str = "",
        usages: Sequence[x509.ObjectIdentifier] = _BOTH_USAGES,
    ) -> TlsFiles:
        """Create a leaf that is valid from and until ``days`` from now. ``uris`` replaces its SPIFFE ID."""
        names = alternative_names([identity.uri] if uris is None else uris, _hosts(identity))
        certificate, key = self._sign(common_name, _validity(days), names, usages)
        stem = file_name or identity.path.replace("/", "-")
        files = TlsFiles(self.ca, self.folder / f"{stem}.crt", self.folder / f"{stem}.key")
        swap_in(files.certificate, certificate_pem(certificate))
        swap_in(files.key, key_pem(key))
        return files

    def replace_leaf(self, identity: Identity, files: TlsFiles, *, since: int | None = None) -> None:
        """Replace the certificate and key in ``files`` as a rotation does, after a revocation at ``since``."""
        validity, hosts = _validity(_DAYS), _hosts(identity)
        if since is not None:
            validity = validity._replace(not_before=datetime.fromtimestamp(since, UTC))
            hosts += [name := reissued_name(identity, since), direct_name(name)]
        pair = self._sign("test", validity, alternative_names([identity.uri], hosts), _BOTH_USAGES)
        write_pair(files.certificate, files.key, pair)

    def revocation_list(self, number: int, revoked: RevocationList) -> bytes:
        return sign_list(*self._pair, number, revoked).pem

    def sign(self, request: bytes, identity: Identity, days: tuple[int, int] = (-1, 365)) -> bytes:
        """Return a certificate of ``identity`` for the key in a signing request."""
        key: Any = x509.load_pem_x509_csr(request).public_key()
        extensions = [alternative_names([identity.uri], _hosts(identity)), x509.ExtendedKeyUsage(_BOTH_USAGES)]
        return certificate_pem(sign_leaf(self._pair, key, distinguished_name("test"), _validity(days), extensions))

    def twin(self, files: TlsFiles) -> TlsFiles:
        """Return the same certificate with the signature (r, -s), which is valid but changes the thumbprint."""
        certificate = x509.load_pem_x509_certificate(files.certificate.read_bytes())
        r, s = decode_dss_signature(certificate.signature)
        signature = _encode_der(0x03, b"\0" + encode_dss_signature(r, _P256_ORDER - s))
        der = _encode_der(0x30, certificate.tbs_certificate_bytes + _ECDSA_WITH_SHA256 + signature)
        path = files.certificate.with_suffix(".twin.crt")
        path.write_bytes(certificate_pem(x509.load_der_x509_certificate(der)))
        return files._replace(certificate=path)

    def _sign(
        self,
        common_name: str,
        validity: Validity,
        names: x509.SubjectAlternativeName,
        usages: Sequence[x509.ObjectIdentifier],
    ) -> KeyPair:
        subject = distinguished_name(common_name)
        return create_leaf(self._pair, subject, validity, names, x509.ExtendedKeyUsage(usages))


def swap_in(path: Path, content: bytes) -> None:
    """Replace a file atomically with a private one, so that a running node never reads a part."""
    temporary = path.with_suffix(".part")
    temporary.touch(mode=0o600)
    temporary.write_bytes(content)
    temporary.replace(path)


COMMIT_LOG_KEY = bytes(range(32))


def make_token_key(path: Path) -> Path:
    """Write a new token key, and `COMMIT_LOG_KEY` next to it, where a gateway expects that key."""
    swap_in(path.with_name(COMMIT_LOG_KEY_NAME), encode_hmac_key(COMMIT_LOG_KEY))
    swap_in(path, key_pem(generate_key()))
    return path


def _hosts(identity: Identity) -> list[str]:
    return [identity.tls_name, direct_name(identity.tls_name), "localhost", "127.0.0.1"]


def _validity(days: tuple[int, int]) -> Validity:
    now = datetime.now(UTC)
    return Validity(*(now + timedelta(days=offset) for offset in days))


def _encode_der(tag: int, content: bytes) -> bytes:
    size = len(content)
    length = bytes([size]) if size < 0x80 else bytes([0x82]) + size.to_bytes(2)
    return bytes([tag]) + length + content


def read_token(token: str) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the header and the claims."""
    header, claims, _ = (urlsafe_b64decode(part + "==") for part in token.split("."))
    return json.loads(header), json.loads(claims)


def encode_part(part: Any) -> str:
    """Encode one part of a token: bytes as they are, anything else as JSON."""
    text = part if isinstance(part, bytes) else json.dumps(part).encode()
    return urlsafe_b64encode(text).decode().rstrip("=")


def sign_token(header: Any, claims: Any, key: ec.EllipticCurvePrivateKey) -> str:
    """Sign any header and claims with ES256, whatever the header says."""
    signed = f"{encode_part(header)}.{encode_part(claims)}"
    signature = jwt.get_algorithm_by_name("ES256").sign(signed.encode(), key)
    return f"{signed}.{encode_part(signature)}"
