"""X.509 primitives: creating P-256 keys and certificates, and reading and writing them as PEM files.

A missing or malformed file is treated as empty, so that it gets replaced. Any other read error is raised, because
wrong permissions would otherwise cause a new CA to be created.
"""

from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import NameOID

from interbank.text_files import decode_file
from interbank.tls import PRIVATE_KEY_BLOCK
from nodes.common.failpoints import failpoint
from nodes.common.files import atomic_write
from nodes.common.local_time import to_local
from nodes.security.private_keys import generate_key, key_pem

PrivateKey = ec.EllipticCurvePrivateKey
PublicKey = ec.EllipticCurvePublicKey | rsa.RSAPublicKey

BACKDATE = timedelta(minutes=5)
"""How long before its creation a certificate becomes valid, to tolerate slow clocks."""
_COMMON_NAME_MAX = 64


class KeyPair(NamedTuple):
    """A certificate and its private key."""

    certificate: x509.Certificate
    key: PrivateKey


class Validity(NamedTuple):
    """The validity period of a certificate."""

    not_before: datetime
    not_after: datetime


# Creating


def distinguished_name(common_name: str) -> x509.Name:
    """Return a subject name that has only a common name, truncated to the length that RFC 5280 allows."""
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name[:_COMMON_NAME_MAX])])


def alternative_names(uris: Iterable[str], hosts: Iterable[str]) -> x509.SubjectAlternativeName:
    """Return the extension for ``uris``, and for ``hosts``, which are DNS names or IP addresses."""
    names: list[x509.GeneralName] = [*map(x509.UniformResourceIdentifier, uris)]
    for host in dict.fromkeys(hosts):
        try:
            names.append(x509.IPAddress(ip_address(host)))
        except ValueError:
            names.append(x509.DNSName(host))
    return x509.SubjectAlternativeName(names)


def create_ca(subject: x509.Name, validity: Validity) -> KeyPair:
    """Create a self-signed CA that can sign only leaf certificates."""
    key = generate_key()
    builder = certificate_builder(subject, key.public_key(), validity, is_ca=True).issuer_name(subject)
    return KeyPair(builder.sign(key, hashes.SHA256()), key)


def create_leaf(
    ca: KeyPair,
    subject: x509.Name,
    validity: Validity,
    names: x509.SubjectAlternativeName,
    usages: x509.ExtendedKeyUsage,
) -> KeyPair:
    """Create a key and a leaf certificate that ``ca`` signs."""
    key = generate_key()
    return KeyPair(sign_leaf(ca, key.public_key(), subject, validity, [usages, names]), key)


def sign_leaf(
    ca: KeyPair, key: PublicKey, subject: x509.Name, validity: Validity, extensions: Iterable[x509.ExtensionType]
) -> x509.Certificate:
    """Return a leaf certificate for ``key`` that ``ca`` signs."""
    builder = (
        certificate_builder(subject, key, validity, is_ca=False)
        .issuer_name(ca.certificate.subject)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(ca.key.public_key()), critical=False)
    )
    for extension in extensions:
        builder = builder.add_extension(extension, critical=False)
    return builder.sign(ca.key, hashes.SHA256())


def certificate_builder(
    subject: x509.Name, key: PublicKey, validity: Validity, *, is_ca: bool
) -> x509.CertificateBuilder:
    """Return a builder with the fields that every certificate has. The caller must add the issuer."""
    usage = x509.KeyUsage(
        digital_signature=not is_ca,
        key_cert_sign=is_ca,
        crl_sign=is_ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(validity.not_before)
        .not_valid_after(validity.not_after)
        # During a rotation two CAs have the same name, and only this identifier distinguishes them.
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
        .add_extension(x509.BasicConstraints(ca=is_ca, path_length=0 if is_ca else None), critical=True)
        .add_extension(usage, critical=True)
    )


# Inspecting


def serial_of(certificate: x509.Certificate) -> str:
    """Return the serial number in hexadecimal, as nodes report it."""
    return f"{certificate.serial_number:x}"


def valid_from(certificate: x509.Certificate) -> int:
    """Return the start of the validity period as a Unix time."""
    return int(certificate.not_valid_before_utc.timestamp())


def get_extension[Extension: x509.ExtensionType](
    certificate: x509.Certificate, kind: type[Extension]
) -> Extension | None:
    """Return an extension, or None if it is missing or malformed."""
    try:
        return certificate.extensions.get_extension_for_class(kind).value
    except x509.ExtensionNotFound, ValueError:
        return None


def diagnose_validity(certificate: x509.Certificate, margin: timedelta) -> str | None:
    """Return why a certificate is not valid now or expires within ``margin``, or None if it is fine."""
    now, start, end = datetime.now(UTC), certificate.not_valid_before_utc, certificate.not_valid_after_utc
    if end < now + margin:
        return f"{'expired' if end < now else 'expires'} on {to_local(end):%Y-%m-%d}"
    return f"is not valid before {to_local(start):%Y-%m-%d}" if start > now else None


# Files


def certificate_pem(*certificates: x509.Certificate) -> bytes:
    """Return certificates as concatenated PEM."""
    return b"".join(certificate.public_bytes(serialization.Encoding.PEM) for certificate in certificates)


def load_certificates(path: Path) -> list[x509.Certificate]:
    """Return the certificates in a file."""
    try:
        return x509.load_pem_x509_certificates(decode_file(path.read_bytes()).encode())
    except FileNotFoundError, ValueError:
        return []


def load_certificate(path: Path) -> x509.Certificate | None:
    """Return the first certificate in a file."""
    return next(iter(load_certificates(path)), None)


def load_keys(path: Path) -> list[PrivateKey]:
    """Return the elliptic curve keys in a file, or an empty list if any key in the file is malformed."""
    try:
        blocks = PRIVATE_KEY_BLOCK.findall(decode_file(path.read_bytes()).encode())
        keys = [serialization.load_pem_private_key(block, password=None) for block in blocks]
    except FileNotFoundError, ValueError, TypeError:
        return []
    return [key for key in keys if isinstance(key, PrivateKey)]


def load_requested_key(path: Path) -> PublicKey | None:
    """Return the key of the signing request in a file."""
    try:
        key = x509.load_pem_x509_csr(path.read_bytes()).public_key()
    except FileNotFoundError, ValueError:
        return None
    return key if isinstance(key, PublicKey) else None


def load_pair(certificate_path: Path, key_path: Path) -> KeyPair | None:
    """Return the first certificate in ``certificate_path`` whose key is in ``key_path``, with that key."""
    keys = load_keys(key_path)
    pairs = (KeyPair(certificate, key) for certificate in load_certificates(certificate_path) for key in keys)
    return next((pair for pair in pairs if pair.key.public_key() == pair.certificate.public_key()), None)


def write_pair(certificate_path: Path, key_path: Path, pair: KeyPair) -> None:
    """Write a certificate and its key, so that a reader finds a matching pair at any moment and after a crash.

    Two files cannot be replaced atomically, so the key file holds both keys while the certificate is replaced.
    """
    old = load_pair(certificate_path, key_path)
    # The old key comes first, for readers that load only one.
    atomic_write(key_path, (key_pem(old.key) if old else b"") + key_pem(pair.key))
    failpoint("up.certificates.after-leaf-key")
    atomic_write(certificate_path, certificate_pem(pair.certificate), mode=0o644)
    if old:
        atomic_write(key_path, key_pem(pair.key))


def remove_unused_keys(certificate_path: Path, key_path: Path) -> bool:
    """Clean up after an interrupted `write_pair`, and return whether that was necessary."""
    pair = load_pair(certificate_path, key_path)
    if pair is None or len(load_keys(key_path)) == 1:
        return False
    atomic_write(key_path, key_pem(pair.key))
    return True
