"""Certificates for tests: an authority in a folder, and leaf certificates that may be wrong on purpose."""

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.utils import decode_dss_signature, encode_dss_signature
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from interbank.names import Identity, PeerKind
from interbank.tls import Tls, TlsFiles, load_tls, reissued_name
from orchestrator.pki.authority import key_usage

CLUSTER = "payments.test"
BOTH_USES = (ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH)
_DAY = timedelta(days=1)
_ORDER = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
"""The order of the curve P-256: (r, s) and (r, -s) are both valid signatures."""
_ECDSA_WITH_SHA256 = bytes.fromhex("300a06082a8648ce3d040302")


class Authority:
    """One CA with its folder. `leaf` creates a certificate and returns its files."""

    def __init__(self, folder: Path, cluster: str = CLUSTER) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.folder = folder
        self.cluster = cluster
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"{cluster} test CA")])
        builder = (
            self._builder(self._name, self._key)
            .add_extension(x509.BasicConstraints(True, 0), True)
            # Strict clients, such as Python 3.13's, require it of every issuer.
            .add_extension(key_usage(signs_certificates=True), True)
            # It is the only way to tell apart two authorities of the same name.
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(self._key.public_key()), False)
        )
        self._certificate = builder.sign(self._key, hashes.SHA256())
        self.ca = folder / "ca.crt"
        self.ca.write_bytes(self._certificate.public_bytes(serialization.Encoding.PEM))

    def identity(self, kind: PeerKind, name: str = "") -> Identity:
        return Identity(self.cluster, kind, name)

    @property
    def serial(self) -> str:
        return f"{self._certificate.serial_number:x}"

    def tls(self, kind: PeerKind, name: str = "") -> Tls:
        return load_tls(self.leaf(self.identity(kind, name)), kind=kind, name=name or None)

    def leaf(
        self,
        identity: Identity,
        *,
        uris: list[str] | None = None,
        common_name: str = "test",
        days: tuple[int, int] = (-1, 30),
        file_name: str = "",
        usages: Sequence[x509.ObjectIdentifier] = BOTH_USES,
        since: int | None = None,
    ) -> TlsFiles:
        """Create a leaf. ``uris`` replaces its own URI; it is valid from and until ``days`` from now."""
        key = ec.generate_private_key(ec.SECP256R1())
        uris = [identity.uri] if uris is None else uris
        names = [
            *map(x509.UniformResourceIdentifier, uris),
            x509.DNSName(identity.tls_name),
            x509.DNSName("localhost"),
            x509.IPAddress(ip_address("127.0.0.1")),
            *([x509.DNSName(reissued_name(identity, since))] if since is not None else []),
        ]
        subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])
        builder = (
            self._builder(subject, key, days, since)
            .add_extension(x509.SubjectAlternativeName(names), False)
            .add_extension(x509.BasicConstraints(False, None), True)
            .add_extension(x509.ExtendedKeyUsage(usages), False)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()), False)
        )
        stem = file_name or identity.path.replace("/", "-")
        files = TlsFiles(self.ca, self.folder / f"{stem}.crt", self.folder / f"{stem}.key")
        certificate = builder.sign(self._key, hashes.SHA256())
        files.certificate.write_bytes(certificate.public_bytes(serialization.Encoding.PEM))
        write_key(files.key, key)
        return files

    def twin(self, files: TlsFiles) -> TlsFiles:
        """Return the same certificate with the other valid form of its signature, and so another thumbprint."""
        certificate = x509.load_pem_x509_certificate(files.certificate.read_bytes())
        r, s = decode_dss_signature(certificate.signature)
        signature = _write_der(0x03, b"\0" + encode_dss_signature(r, _ORDER - s))
        whole = _write_der(0x30, certificate.tbs_certificate_bytes + _ECDSA_WITH_SHA256 + signature)
        path = files.certificate.with_suffix(".twin.crt")
        path.write_bytes(x509.load_der_x509_certificate(whole).public_bytes(serialization.Encoding.PEM))
        return files._replace(certificate=path)

    def replace_leaf(self, identity: Identity, files: TlsFiles, *, since: int | None = None) -> None:
        """Replace certificate and key in ``files``, so that there is a matching pair at each moment.

        With ``since``, the new certificate succeeds one that was revoked at that time.
        """
        made = self.leaf(identity, file_name=f"{files.certificate.stem}.next", since=since)
        old_key, new_key = files.key.read_bytes(), made.key.read_bytes()
        swap_in(files.key, old_key + new_key)
        made.certificate.replace(files.certificate)
        swap_in(files.key, new_key)
        made.key.unlink()

    def _builder(
        self,
        subject: x509.Name,
        key: ec.EllipticCurvePrivateKey,
        days: tuple[int, int] = (-1, 30),
        since: int | None = None,
    ) -> x509.CertificateBuilder:
        now = datetime.now(UTC)
        begins = now + days[0] * _DAY if since is None else datetime.fromtimestamp(since, UTC)
        return (
            x509.CertificateBuilder()
            .subject_name(subject)
            .issuer_name(self._name)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(begins)
            .not_valid_after(now + days[1] * _DAY)
        )


def _write_der(tag: int, content: bytes) -> bytes:
    size = len(content)
    length = bytes([size]) if size < 0x80 else bytes([0x82]) + size.to_bytes(2)
    return bytes([tag]) + length + content


def write_key(path: Path, key: ec.EllipticCurvePrivateKey) -> None:
    path.touch(mode=0o600)
    path.write_bytes(
        key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )
    )


def swap_in(path: Path, content: bytes) -> None:
    """Replace a file in one step, as anybody must who renews files under a running node."""
    beside = path.with_suffix(".part")
    beside.touch(mode=0o600)
    beside.write_bytes(content)
    beside.replace(path)


def make_token_key(path: Path) -> Path:
    write_key(path, ec.generate_private_key(ec.SECP256R1()))
    return path
