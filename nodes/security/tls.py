"""Mutual TLS for servers: the certificate that a node presents, and the identity of its callers.

`interbank.tls` loads and validates certificates and the revocation list, for both clients and servers.
"""

import math
import re
import ssl
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import lru_cache
from urllib.parse import quote, unquote_to_bytes

import grpc
from cryptography import x509

from interbank.names import Identity, PeerKind, parse_identity
from interbank.tls import (
    CertificateError,
    CertificateValidityError,
    RevocationList,
    Tls,
    TlsFiles,
    certificate_thumbprint,
    is_issued_by,
    is_revoked,
    load_tls,
)
from nodes.common.clock import clock
from nodes.common.errors import ConfigError, TransientError

FORWARDED_CERTIFICATE_KEY = "x-forwarded-client-cert"
"""The metadata key under which a proxy forwards its caller's certificate, in Envoy's format."""

_FORWARDED_PEM = re.compile(r'(?:^|[;,])Cert="([^"]*)"')
_SWAP_DELAY_S = 0.005
_PEERS_CACHED = 4096


def load_server_tls(files: TlsFiles, *, kind: PeerKind, name: str | None = None) -> Tls:
    """Load a node's certificate.

    Raises `TransientError` if it has expired or is not valid yet, and `ConfigError` for any other defect.
    """
    try:
        return load_tls(files, kind=kind, name=name)
    except CertificateValidityError as error:
        raise TransientError(str(error)) from error
    except CertificateError as error:
        raise ConfigError(str(error)) from error


def reload_server_tls(tls: Tls) -> Tls:
    """Load the files of ``tls`` again. Raises the same errors as `load_server_tls`."""
    return load_server_tls(tls.files, kind=tls.identity.kind, name=tls.identity.name or None)


def diagnose_certificate(tls: Tls) -> str:
    """Return why peers currently reject the certificate in ``tls``, or an empty string if it is valid."""
    now = datetime.fromtimestamp(clock.real_s(), UTC)
    if tls.ca_not_after < now:
        return f"its certificate authority expired at {tls.ca_not_after:%Y-%m-%d %H:%M} UTC"
    if tls.is_revoked:
        return "its certificate was revoked"
    if tls.not_before > now:
        return f"its certificate is not valid before {tls.not_before:%Y-%m-%d %H:%M} UTC"
    return f"its certificate expired at {tls.not_after:%Y-%m-%d %H:%M} UTC" if tls.not_after < now else ""


class ServerCertificate:
    """The certificate that a server presents. It can be replaced while the server runs.

    gRPC calls back on its own threads before each handshake.
    """

    def __init__(self, tls: Tls) -> None:
        self._latest = tls

    def credentials(self) -> grpc.ServerCredentials:
        """Return the credentials for one port. They require a trusted client certificate."""
        presented = self._latest

        def fetch_configuration() -> grpc.ServerCertificateConfiguration | None:
            # A new configuration frees the previous TLS state in gRPC's core, which crashes a handshake that has
            # released gRPC's lock but not yet copied its reference. So return one only after a change, and first
            # give such handshakes time to proceed.
            nonlocal presented
            latest = self._latest
            if latest is presented:
                return None
            time.sleep(_SWAP_DELAY_S)
            presented = latest
            return _server_configuration(latest)

        return grpc.dynamic_ssl_server_credentials(
            _server_configuration(presented),
            fetch_configuration,  # type: ignore[arg-type]  # the stubs omit None, which means "unchanged"
            require_client_authentication=True,
        )

    def replace(self, tls: Tls) -> None:
        """Present ``tls`` and trust its CAs from the next handshake on."""
        if (tls.certificate_pem, tls.ca_pem) != (self._latest.certificate_pem, self._latest.ca_pem):
            self._latest = tls


def _server_configuration(tls: Tls) -> grpc.ServerCertificateConfiguration:
    pair = (tls.key_pem, tls.certificate_pem)
    return grpc.ssl_server_certificate_configuration([pair], root_certificates=tls.ca_pem)


@dataclass(frozen=True, slots=True)
class Peer:
    """The client certificate of a call."""

    uri: str
    """The certificate's SPIFFE ID. It is empty unless the certificate contains exactly one."""
    identity: Identity | None
    """The identity in ``uri``, or None if ``uri`` does not identify a member of a cluster."""
    thumbprint: str
    """The certificate's thumbprint, or an empty string if there is no certificate."""
    valid_from: float
    """The start of the certificate's validity period. Like ``valid_until``, it is a Unix time."""
    valid_until: float = math.inf
    certificate_pem: bytes = b""

    def is_revoked(self, revoked: RevocationList) -> bool:
        """Return whether the certificate is on the revocation list."""
        return self.identity is not None and is_revoked(revoked, self.identity, self.valid_from)

    def is_signed_by_any(self, authorities_pem: bytes) -> bool:
        """Return whether one of the CAs in ``authorities_pem`` signed the certificate."""
        return _is_signed_by_any(self.certificate_pem, authorities_pem)


def read_peer(auth_context: Mapping[str, Iterable[bytes]]) -> Peer:
    """Return the client certificate in the ``auth_context()`` of a call.

    Only ``peer_spiffe_id`` identifies the caller. gRPC sets it if the certificate has exactly one URI and that is
    a SPIFFE ID, whereas ``peer_identities()`` falls back to the common name.
    """
    return _parse_peer(tuple(auth_context.get("peer_spiffe_id", ())), tuple(auth_context.get("x509_pem_cert", ())))


@lru_cache(maxsize=_PEERS_CACHED)
def encode_forwarded_certificate(pem: bytes) -> str:
    """Return the value of `FORWARDED_CERTIFICATE_KEY` for a caller's certificate."""
    return f'Cert="{quote(pem)}"'


@lru_cache(maxsize=_PEERS_CACHED)
def read_forwarded_peer(value: str) -> Peer:
    """Parse a value of `FORWARDED_CERTIFICATE_KEY`. Raises ValueError unless it has exactly one certificate."""
    [encoded] = _FORWARDED_PEM.findall(value)
    return _read_pem_peer(unquote_to_bytes(encoded))


@lru_cache(maxsize=_PEERS_CACHED)
def read_der_peer(der: bytes) -> Peer:
    """Parse a client certificate in DER format, as returned by the standard library's ``ssl`` module."""
    return _read_pem_peer(ssl.DER_cert_to_PEM_cert(der).encode())


@lru_cache(maxsize=_PEERS_CACHED)
def _read_pem_peer(pem: bytes) -> Peer:
    uris = [
        uri.encode()
        for extension in x509.load_pem_x509_certificate(pem).extensions
        if isinstance(extension.value, x509.SubjectAlternativeName)
        for uri in extension.value.get_values_for_type(x509.UniformResourceIdentifier)
    ]
    return _parse_peer(tuple(uris), (pem,))


@lru_cache(maxsize=_PEERS_CACHED)
def _parse_peer(uris: tuple[bytes, ...], pems: tuple[bytes, ...]) -> Peer:
    uri = uris[0].decode("ascii", "replace") if len(uris) == 1 else ""
    identity = None
    with suppress(ValueError):
        identity = parse_identity(uri)
    if not pems:
        return Peer(uri, identity, "", -math.inf)
    leaf = x509.load_pem_x509_certificate(pems[0])
    valid_from, valid_until = leaf.not_valid_before_utc.timestamp(), leaf.not_valid_after_utc.timestamp()
    return Peer(uri, identity, certificate_thumbprint(leaf), valid_from, valid_until, pems[0])


@lru_cache(maxsize=_PEERS_CACHED)
def _is_signed_by_any(pem: bytes, authorities_pem: bytes) -> bool:
    leaf = x509.load_pem_x509_certificate(pem)
    return any(is_issued_by(leaf, authority) for authority in x509.load_pem_x509_certificates(authorities_pem))
