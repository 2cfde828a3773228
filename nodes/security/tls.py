"""Mutual TLS: a node's own certificate, checked before it is used, and channels to other nodes.

Both sides of every connection have a certificate. A server identifies the caller by the certificate's only SPIFFE
URI (`read_peer`). A client demands the DNS name that stands for the same identity (`interbank.names`), so no node
can answer for another.

These files change while nodes run (`nodes.rpc.server`). The authority's file may hold two authorities while
certificates move from one to the other. A key file may hold two keys while a certificate and its key are replaced.
Only one of them fits the certificate, so the files hold a matching pair at each moment, whatever crashes.
"""

import math
import ssl
from base64 import urlsafe_b64encode
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import lru_cache
from hashlib import sha256
from pathlib import Path
from typing import Any, NamedTuple

import grpc
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
from cryptography.x509.oid import ExtendedKeyUsageOID

from interbank.names import Identity, PeerKind, parse_identity
from nodes.common.errors import TransientError
from nodes.common.file_watch import Stamps, stamp_files
from nodes.security.revocation import NOBODY, CertificateUnusable, Revoked, demanded_name, load_revocations
from nodes.security.x509 import KEY_BLOCK, has_signed

MESSAGE_BYTES_MAX = 16 * 1024 * 1024
"""Large enough for batches of payments, and too small for floods."""

PING_OPTIONS: list[tuple[str, Any]] = [
    ("grpc.keepalive_time_ms", 10_000),
    # In gRPC 1.85 this overrides keepalive_timeout_ms, and is a minute unless it is set.
    ("grpc.http2.ping_timeout_ms", 10_000),
    ("grpc.http2.max_pings_without_data", 0),
]
"""A dead connection is given up 10 to 20 s after something was sent on it."""
DNS_OPTION = ("grpc.dns_ares_query_timeout", 500)
"""gRPC asks DNS for IPv6 even if /etc/hosts has the name. Without this limit, a DNS outage would cost it 13 s."""
CONNECTION_OPTIONS: list[tuple[str, Any]] = [
    ("grpc.max_send_message_length", MESSAGE_BYTES_MAX),
    ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
    *PING_OPTIONS,
]
_CHANNEL_OPTIONS: list[tuple[str, Any]] = [
    *CONNECTION_OPTIONS,
    DNS_OPTION,
    ("grpc.enable_retries", 0),
    ("grpc.initial_reconnect_backoff_ms", 100),
    # Minimum time for a handshake, whatever the option's name says. A busy machine needs far more than 100 ms.
    ("grpc.min_reconnect_backoff_ms", 3_000),
    # A restarted node is back within 0.3 s, and being refused until then costs neither side anything.
    ("grpc.max_reconnect_backoff_ms", 100),
    ("grpc.use_local_subchannel_pool", 1),
    # A proxy named by the environment is for the web. It would learn who is called, and could cut every
    # connection.
    ("grpc.enable_http_proxy", 0),
]


_READINGS_MAX = 5


class CertificateOutOfTime(CertificateUnusable, TransientError):
    """The certificate has expired or is not valid yet. It will be renewed, or the machine's clock will be set."""


class TlsFiles(NamedTuple):
    """The paths of a node's certificate: PEM files of the authority, the leaf and its key."""

    ca: Path
    certificate: Path
    key: Path
    revoked: Path | None = None
    """The file of revocations (`nodes.security.revocation`). None means that nobody is revoked."""

    @property
    def paths(self) -> tuple[Path, ...]:
        """All files that must exist."""
        return tuple(path for path in self if path is not None)


@dataclass(frozen=True, slots=True)
class Tls:
    """A certificate that was checked, with its key. It belongs to ``identity``."""

    files: TlsFiles
    identity: Identity
    serial: str
    """Hexadecimal, like `authorities`, the serial numbers of all trusted authorities."""
    not_before: datetime
    not_after: datetime
    thumbprint: str
    authorities: tuple[str, ...]
    authority_ends: datetime
    """When the last of them expires, and every certificate with it."""
    ca_pem: bytes
    certificate_pem: bytes
    key_pem: bytes = field(repr=False)
    revoked: Revoked
    """Identities whose certificates are not trusted, although the authorities signed them."""

    @property
    def is_revoked(self) -> bool:
        """Whether this very certificate is revoked."""
        since = self.revoked.get(self.identity)
        return since is not None and self.not_before.timestamp() < since

    def server_configuration(self) -> grpc.ServerCertificateConfiguration:
        """Return a configuration to serve with this certificate, for clients with one of the same authorities."""
        pair = [(self.key_pem, self.certificate_pem)]
        return grpc.ssl_server_certificate_configuration(pair, root_certificates=self.ca_pem)

    def channel_credentials(self) -> grpc.ChannelCredentials:
        """Return credentials to call with this certificate."""
        return grpc.ssl_channel_credentials(self.ca_pem, self.key_pem, self.certificate_pem)


def load_tls(files: TlsFiles, *, kind: PeerKind, name: str | None = None) -> Tls:
    """Load a node's certificate, and check everything that could fail a handshake; raises `CertificateUnusable`.

    It must belong to an identity of ``kind`` (and ``name``, if given), and be valid now.
    """
    for _ in range(_READINGS_MAX - 1):
        stamps = stamp_files(*files.paths)
        try:
            return _load_tls(files, kind, name)
        except CertificateUnusable:
            # The files were replaced while they were read. Check what is there now.
            if stamps == stamp_files(*files.paths):
                raise
    return _load_tls(files, kind, name)


def load_again(tls: Tls) -> Tls:
    """Load the files of ``tls`` as they are now; raises `CertificateUnusable`."""
    return load_tls(tls.files, kind=tls.identity.kind, name=tls.identity.name or None)


def load_other(failed: Tls) -> Tls | None:
    """Return what its files contain now; None if that is the same, or unusable."""
    try:
        tls = load_again(failed)
    except CertificateUnusable:
        return None
    return None if tls == failed else tls


def load_revoked(tls: Tls) -> Tls:
    """Return ``tls`` with the revocations as they are now. A lost or broken file revokes and readmits nobody."""
    path = tls.files.revoked
    revoked = _read_revocations(path, stamp_files(path)) if path else None
    return tls if revoked is None or revoked == tls.revoked else replace(tls, revoked=revoked)


def heed_revocation(tls: Tls, peer: Identity) -> Tls:
    """Return the settings to call ``peer`` with: ``tls`` itself unless the peer's certificate was revoked since.

    Cheap enough for each call.
    """
    newest = load_revoked(tls)
    if newest is tls or demanded_name(peer, newest.revoked) == demanded_name(peer, tls.revoked):
        return tls
    return newest


@lru_cache(maxsize=16)
def _read_revocations(path: Path, _: Stamps) -> Revoked | None:
    with suppress(CertificateUnusable):
        return load_revocations(path)
    return None


def _load_tls(files: TlsFiles, kind: PeerKind, name: str | None) -> Tls:
    holder = f"{kind.name.lower()} {name}" if name else f"{kind.name.lower()}"
    authorities = _parse_authorities(files.ca, _read(files.ca, f"the {holder} needs its authority"))
    pem = _read(files.certificate, f"the {holder} needs its own certificate")
    leaf = _parse_certificate(files.certificate, pem)
    key_pem = _read(files.key, f"the {holder} needs its own key")
    _require_private(files.key)
    fitting = _find_key(files.key, key_pem, leaf)
    if fitting is None:
        raise CertificateUnusable(f"{files.key} is not the key of {files.certificate}: replace both")
    _require_signed(files, leaf, authorities)
    _require_valid_now(files.certificate, leaf)
    _require_use(files.certificate, leaf, kind)
    identity = _own_identity(files.certificate, leaf)
    if identity.kind is not kind or (name is not None and identity.name != name):
        raise CertificateUnusable(f"{files.certificate} is the certificate of {identity.path}, not of {holder}")
    return Tls(
        files=files,
        identity=identity,
        serial=f"{leaf.serial_number:x}",
        not_before=leaf.not_valid_before_utc,
        not_after=leaf.not_valid_after_utc,
        thumbprint=_thumbprint(leaf),
        authorities=tuple(f"{authority.serial_number:x}" for authority in authorities),
        authority_ends=max(authority.not_valid_after_utc for authority in authorities),
        ca_pem=b"".join(authority.public_bytes(serialization.Encoding.PEM) for authority in authorities),
        certificate_pem=pem,
        key_pem=fitting,
        revoked=load_revocations(files.revoked) if files.revoked else NOBODY,
    )


def dial(address: str, tls: Tls, peer: Identity) -> grpc.aio.Channel:
    """Open a separate channel to ``peer`` at ``address``. Any other certificate fails the handshake."""
    return grpc.aio.secure_channel(_target(address), tls.channel_credentials(), options=_options(peer, tls))


def dial_blocking(address: str, tls: Tls, peer: Identity, *, interceptors: Sequence[Any] = ()) -> grpc.Channel:
    """Do the same for callers without an event loop."""
    channel = grpc.secure_channel(_target(address), tls.channel_credentials(), options=_options(peer, tls))
    return grpc.intercept_channel(channel, *interceptors) if interceptors else channel


@dataclass(frozen=True, slots=True)
class Peer:
    """The other side of a call, according to its certificate."""

    uri: str
    """The SPIFFE URI; empty if the certificate does not have exactly one."""
    identity: Identity | None
    """None if the URI does not name a member of any cluster."""
    thumbprint: str
    """SHA-256 of the certificate (RFC 8705, x5t#S256); empty if there is none."""
    valid_from: float
    """Seconds since 1970, like ``valid_until``."""
    valid_until: float = math.inf
    certificate_pem: bytes = b""

    @property
    def kind(self) -> PeerKind | None:
        """None if it is no member of any cluster."""
        return self.identity.kind if self.identity is not None else None

    @property
    def holder(self) -> str:
        """Whom limits apply to, whichever certificate is shown.

        A client keeps valid ones after each renewal, and can make a twin of each: an ECDSA signature (r, s) has
        another valid form, (r, -s), with which the certificate has another thumbprint.
        """
        return self.uri or self.thumbprint

    def is_revoked(self, revoked: Revoked) -> bool:
        """Return whether its certificate is revoked."""
        since = revoked.get(self.identity) if self.identity is not None else None
        return since is not None and self.valid_from < since

    def is_signed_by_any(self, authorities_pem: bytes) -> bool:
        """Return whether one of the authorities in a PEM signed its certificate. The trusted ones may change."""
        return _is_signed_by_any(self.certificate_pem, authorities_pem)


def read_peer(auth_context: Mapping[str, Iterable[bytes]]) -> Peer:
    """Return the caller, from gRPC's information about the handshake.

    Only ``peer_spiffe_id`` counts: gRPC sets it if there is exactly one URI and that is a SPIFFE one. Its
    ``peer_identities`` would fall back to the common name.
    """
    return _read_peer(tuple(auth_context.get("peer_spiffe_id", ())), tuple(auth_context.get("x509_pem_cert", ())))


def _target(address: str) -> str:
    """Mark an address as host and port: gRPC takes ``unix:1`` for a file, and ``xds:1`` for a service to query."""
    return f"dns:///{address}"


def _options(peer: Identity, tls: Tls) -> list[tuple[str, Any]]:
    return [*_CHANNEL_OPTIONS, ("grpc.ssl_target_name_override", demanded_name(peer, tls.revoked))]


def _read(path: Path, consequence: str) -> bytes:
    try:
        return path.read_bytes()
    except FileNotFoundError as error:
        raise CertificateUnusable(f"there is no file {path}: {consequence}") from error
    except OSError as error:
        raise CertificateUnusable(f"cannot read {path} ({error.strerror}): {consequence}") from error


def _require_private(path: Path) -> None:
    try:
        mode = path.stat().st_mode
    except OSError as error:
        raise CertificateUnusable(f"cannot check who may read {path}: {error.strerror}") from error
    if mode & 0o077:
        raise CertificateUnusable(f"{path} can be read by others: chmod 600 {path}")


def _parse_certificate(path: Path, pem: bytes) -> x509.Certificate:
    try:
        certificate = x509.load_pem_x509_certificate(pem)
        certificate.public_key()  # raises for key types that the library does not know
        return certificate
    except (ValueError, UnsupportedAlgorithm) as error:
        raise CertificateUnusable(f"{path} is not a PEM certificate: replace it") from error


def _parse_authorities(path: Path, pem: bytes) -> list[x509.Certificate]:
    """Return the authorities that are valid now, at least one."""
    try:
        found = x509.load_pem_x509_certificates(pem)
    except ValueError as error:
        raise CertificateUnusable(f"{path} is not a PEM certificate: replace it") from error
    now = datetime.now(UTC)
    valid = [each for each in found if each.not_valid_before_utc <= now <= each.not_valid_after_utc]
    if not valid:
        _require_valid_now(path, found[0])
    return valid


def _find_key(path: Path, pem: bytes, leaf: x509.Certificate) -> bytes | None:
    """Return the key in a file that fits the certificate."""
    blocks = KEY_BLOCK.findall(pem) or [pem]
    for block in blocks:
        try:
            key = serialization.load_pem_private_key(block, password=None)
        except (ValueError, TypeError, UnsupportedAlgorithm) as error:
            raise CertificateUnusable(f"{path} is not an unencrypted PEM private key: replace it") from error
        if _public_bytes(key) == _public_bytes(leaf):
            return bytes(block)
    return None


def _require_signed(files: TlsFiles, leaf: x509.Certificate, authorities: Iterable[x509.Certificate]) -> None:
    if not any(has_signed(authority, leaf) for authority in authorities):
        raise CertificateUnusable(f"{files.certificate} is not signed by {files.ca}: replace it")


@lru_cache(maxsize=4096)
def _is_signed_by_any(pem: bytes, authorities_pem: bytes) -> bool:
    leaf = x509.load_pem_x509_certificate(pem)
    return any(has_signed(authority, leaf) for authority in x509.load_pem_x509_certificates(authorities_pem))


def _public_bytes(holder: PrivateKeyTypes | x509.Certificate) -> bytes:
    return holder.public_key().public_bytes(
        serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
    )


def _require_valid_now(path: Path, certificate: x509.Certificate) -> None:
    now = datetime.now(UTC)
    if now > certificate.not_valid_after_utc:
        raise CertificateOutOfTime(
            f"{path} expired at {certificate.not_valid_after_utc:%Y-%m-%d %H:%M} UTC: replace it"
        )
    if now < certificate.not_valid_before_utc:
        since = f"{certificate.not_valid_before_utc:%Y-%m-%d %H:%M} UTC"
        raise CertificateOutOfTime(f"{path} is not valid before {since}: check this machine's clock")


def _require_use(path: Path, leaf: x509.Certificate, kind: PeerKind) -> None:
    """Check that nodes may serve and call with their certificate, and other holders call."""
    serves = kind in (PeerKind.BANK, PeerKind.GATEWAY)
    needed = {ExtendedKeyUsageOID.CLIENT_AUTH, *([ExtendedKeyUsageOID.SERVER_AUTH] if serves else [])}
    try:
        allowed = set(leaf.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value)
    except x509.ExtensionNotFound:
        return  # valid for every use
    if not needed <= allowed:
        used = "to serve and to call" if serves else "to call"
        raise CertificateUnusable(f"{path} may not be used {used}: issue one with that extended key usage")


def _own_identity(path: Path, leaf: x509.Certificate) -> Identity:
    try:
        names = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        [uri] = names.get_values_for_type(x509.UniformResourceIdentifier)
        return parse_identity(uri)
    except (x509.ExtensionNotFound, ValueError) as error:
        raise CertificateUnusable(
            f"{path} does not have exactly one SPIFFE ID of a cluster: replace it"
        ) from error


def _thumbprint(certificate: x509.Certificate) -> str:
    return _encode(certificate.public_bytes(serialization.Encoding.DER))


@lru_cache(maxsize=4096)
def _read_peer(uris: tuple[bytes, ...], pems: tuple[bytes, ...]) -> Peer:
    uri = uris[0].decode("ascii", "replace") if len(uris) == 1 else ""
    identity = None
    with suppress(ValueError):
        identity = parse_identity(uri)
    if not pems:
        return Peer(uri, identity, "", -math.inf)
    leaf = x509.load_pem_x509_certificate(pems[0])
    begins, ends = leaf.not_valid_before_utc.timestamp(), leaf.not_valid_after_utc.timestamp()
    thumbprint = _encode(ssl.PEM_cert_to_DER_cert(pems[0].decode("ascii")))
    return Peer(uri, identity, thumbprint, begins, ends, pems[0])


def _encode(der: bytes) -> str:
    return urlsafe_b64encode(sha256(der).digest()).rstrip(b"=").decode()
