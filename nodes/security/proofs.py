"""Signs statements with the private key of a certificate, and verifies such proofs.

The console does not request client certificates, and on a loopback address it does not use TLS at all. Certificate
renewal therefore cannot rely on the connection for authentication. Instead, the operator signs each call to an
HTTP server, and a process signs its request for a certificate. The console also signs its cookies in this way, so
that its other replicas can verify them.
"""

from functools import lru_cache
from typing import Any

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa

from interbank.names import Identity
from interbank.tls import Tls, certificate_identity, is_issued_by, is_revoked
from interbank.v1.certificate_pb2 import Proof
from nodes.common.clock import clock

PROOF_HEADER = "x-operator-proof"
_CLOCK_SKEW_S = 300


def prove(tls: Tls, statement: bytes) -> Proof:
    """Sign ``statement`` with the key of ``tls``."""
    key: Any = serialization.load_pem_private_key(tls.key_pem, password=None)
    now = int(clock.real_s())
    signature = key.sign(_signed_bytes(now, statement), *_scheme(key))
    return Proof(certificate=tls.certificate_pem, signed_at=now, signature=signature)


def verify_proof(proof: Proof, statement: bytes, signer: Identity, trust: Tls, *, lifetime_s: int = 0) -> None:
    """Raise ValueError unless ``signer`` has signed ``statement`` with a certificate that ``trust`` accepts.

    The signature must be at most ``lifetime_s`` seconds old, plus an allowance for clock skew between hosts.
    """
    certificate = verify_certificate(proof.certificate, signer, trust)
    key: Any = certificate.public_key()
    try:
        key.verify(proof.signature, _signed_bytes(proof.signed_at, statement), *_scheme(key))
    except InvalidSignature, TypeError, UnsupportedAlgorithm:
        raise ValueError(f"the signature was not made by {signer.path}") from None
    if not -_CLOCK_SKEW_S <= clock.real_s() - proof.signed_at <= lifetime_s + _CLOCK_SKEW_S:
        raise ValueError(f"the signature of {signer.path} is not recent: check the clocks of both hosts")


def verify_certificate(pem: bytes, owner: Identity, trust: Tls) -> x509.Certificate:
    """Parse and return a certificate.

    Raises ValueError unless it belongs to ``owner`` and ``trust`` accepts it.
    """
    certificate = _load_issued(pem, trust.ca_pem)
    if certificate_identity(certificate) != owner:
        raise ValueError(f"the certificate does not belong to {owner.path}")
    start, end = certificate.not_valid_before_utc.timestamp(), certificate.not_valid_after_utc.timestamp()
    if is_revoked(trust.revoked, owner, start):
        raise ValueError(f"the certificate of {owner.path} was revoked")
    if not start <= clock.real_s() <= end:
        raise ValueError(f"the certificate of {owner.path} has expired, or is not valid yet")
    return certificate


def call_statement(method: str, server: Identity) -> bytes:
    """Return the statement that the operator signs in order to call ``method`` on an HTTP server."""
    return f"call {method} at {server.uri}".encode()


@lru_cache(maxsize=64)  # Every cookie of a console contains the same certificate.
def _load_issued(pem: bytes, ca_pem: bytes) -> x509.Certificate:
    try:
        certificate = x509.load_pem_x509_certificate(pem)
    except ValueError, x509.InvalidVersion:
        raise ValueError("the certificate is not in PEM format") from None
    if not any(is_issued_by(certificate, each) for each in x509.load_pem_x509_certificates(ca_pem)):
        raise ValueError("the certificate is not signed by this cluster's authority")
    return certificate


def _signed_bytes(signed_at: int, statement: bytes) -> bytes:
    # The prefix keeps the signature from being valid in a TLS handshake.
    return b"interbank proof %d\n%b" % (signed_at, statement)


def _scheme(key: object) -> tuple[object, ...]:
    if isinstance(key, rsa.RSAPrivateKey | rsa.RSAPublicKey):
        return padding.PKCS1v15(), hashes.SHA256()
    return (ec.ECDSA(hashes.SHA256()),)
