"""Certificates and keys as PEM files, replaced in such a way that readers always find a matching pair.

A certificate and its key are two files, which cannot be replaced in one step. So the key file holds both the
old and the new key while the certificate is replaced. Readers take the key that matches
(`nodes.security.tls`), which works at every moment and after a crash at any point.

A broken or missing file reads as empty, and can be replaced. A file that may not be read raises an error
instead; otherwise wrong permissions would cost the cluster its authority.
"""

from pathlib import Path
from typing import TypeVar

from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from interbank.tls import PRIVATE_KEY_BLOCK
from nodes.common.failpoints import failpoint
from orchestrator.config.files import atomic_write

Key = ec.EllipticCurvePrivateKey
_Extension = TypeVar("_Extension", bound=x509.ExtensionType)


def load_certificates(path: Path) -> list[x509.Certificate]:
    """Return the certificates in a file; none if it is broken or missing."""
    try:
        return x509.load_pem_x509_certificates(path.read_bytes())
    except (FileNotFoundError, ValueError):
        return []


def load_certificate(path: Path) -> x509.Certificate | None:
    """Return the first certificate in a file, if any."""
    return next(iter(load_certificates(path)), None)


def load_keys(path: Path) -> list[Key]:
    """Return the elliptic curve keys in a file; none if any key in it is unreadable."""
    try:
        text = path.read_bytes()
        keys = [
            serialization.load_pem_private_key(pem, password=None)
            for pem in PRIVATE_KEY_BLOCK.findall(text) or [text]
        ]
    except (FileNotFoundError, ValueError, TypeError):
        return []
    return [key for key in keys if isinstance(key, Key)]


def find_key(path: Path, certificate: x509.Certificate) -> Key | None:
    """Return the key in a file that matches the certificate, if any."""
    return next((key for key in load_keys(path) if key.public_key() == certificate.public_key()), None)


def find_extension(certificate: x509.Certificate, kind: type[_Extension]) -> _Extension | None:
    """Return an extension of a certificate, if it has one."""
    try:
        return certificate.extensions.get_extension_for_class(kind).value
    except (x509.ExtensionNotFound, ValueError):
        return None


def find_uri(certificate: x509.Certificate) -> str:
    """Return the identity in a certificate; empty unless it has exactly one URI."""
    names = find_extension(certificate, x509.SubjectAlternativeName)
    uris = names.get_values_for_type(x509.UniformResourceIdentifier) if names else []
    return uris[0] if len(uris) == 1 else ""


def new_key() -> Key:
    """Create a key on the curve P-256."""
    return ec.generate_private_key(ec.SECP256R1())


def key_pem(key: Key) -> bytes:
    """Return an unencrypted key as PEM."""
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def certificate_pem(*certificates: x509.Certificate) -> bytes:
    """Return certificates as PEM, one after the other."""
    return b"".join(each.public_bytes(serialization.Encoding.PEM) for each in certificates)


def write_pair(certificate_path: Path, key_path: Path, certificate: x509.Certificate, key: Key) -> None:
    """Write a certificate and its key, replacing any that are there."""
    old = load_certificate(certificate_path)
    old_key = find_key(key_path, old) if old else None
    if old_key is not None:
        # The old key first: a reader that takes only the first key in a file is then right for longest.
        atomic_write(key_path, key_pem(old_key) + key_pem(key))
        atomic_write(certificate_path, certificate_pem(certificate), mode=0o644)
    atomic_write(key_path, key_pem(key))
    if old_key is None:
        failpoint("up.certificates.after-leaf-key")
        atomic_write(certificate_path, certificate_pem(certificate), mode=0o644)


def trim_keys(certificate_path: Path, key_path: Path) -> bool:
    """Keep only the matching key after an interrupted replacement; return whether there were more."""
    certificate = load_certificate(certificate_path)
    if certificate is None or len(load_keys(key_path)) < 2:
        return False
    key = find_key(key_path, certificate)
    if key is not None:
        atomic_write(key_path, key_pem(key))
    return key is not None
