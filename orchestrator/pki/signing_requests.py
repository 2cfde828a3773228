"""Certificate signing requests (PKCS #10), which let a private key stay on the host that created it.

The CA takes only the public key from a request. The names, usages and validity come from cluster.yaml. The
cluster's directory stores the request instead of the key, and the CA signs the request again whenever it would
otherwise have replaced the key.
"""

import time
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import NameOID

from interbank.names import is_bank_name, is_client_name
from interbank.sanitize import quote
from nodes.common.errors import CommandError
from nodes.common.files import atomic_write
from nodes.security.private_keys import generate_key, key_pem, signing_request
from orchestrator.config.topology import ClusterConfig
from orchestrator.pki.certificates import REVOKED_KEY, LeafSpec, leaf_names, next_start, sign_certificate
from orchestrator.pki.issued_keys import is_key_revoked
from orchestrator.pki.revocation import revoke_before
from orchestrator.pki.x509 import BACKDATE, KeyPair, PublicKey, certificate_pem, load_pair, valid_from

_RSA_BITS_MIN = 2048
_CURVES = ec.SECP256R1, ec.SECP384R1
_USED_IN_THE_FOLDER = "operator", "shell"
_NEW_REQUEST = "create a request with `cluster certs request`"


def create_request(name: str, directory: Path) -> tuple[Path, Path]:
    """Write a new key and a signing request for ``name`` into ``directory``, and return their paths.

    Raises `CommandError` if the name is invalid or the key already exists.
    """
    if not is_bank_name(name) and not is_client_name(name):
        raise CommandError(
            f"{quote(name)} is not a valid name: write the name as it appears in cluster.yaml, such as gateway,"
            " HDFC or till"
        )
    key, request = directory / f"{name}.key", directory / f"{name}.csr"
    if key.exists():
        raise CommandError(f"{key} exists, and may be in use: choose another directory, or delete the key")
    private_pem = key_pem(generate_key())
    atomic_write(request, signing_request(private_pem, name), mode=0o644)
    atomic_write(key, private_pem)
    return key, request


def read_request(content: bytes, leaf: LeafSpec) -> x509.CertificateSigningRequest:
    """Parse a request in PEM or DER format. Raises ValueError with the reason if it is invalid for ``leaf``."""
    try:
        request = (x509.load_pem_x509_csr if b"-----BEGIN" in content else x509.load_der_x509_csr)(content)
        key, is_signed = request.public_key(), request.is_signature_valid
        common_names = [str(each.value) for each in request.subject.get_attributes_for_oid(NameOID.COMMON_NAME)]
        extensions = [each.value for each in request.extensions]
    except (
        ValueError,
        UnsupportedAlgorithm,
        x509.InvalidVersion,
        x509.DuplicateExtension,
        x509.UnsupportedGeneralNameType,
    ):
        raise ValueError(f"it is not a certificate signing request; {_NEW_REQUEST}") from None
    is_strong_rsa = isinstance(key, rsa.RSAPublicKey) and key.key_size >= _RSA_BITS_MIN
    if not is_strong_rsa and not (isinstance(key, ec.EllipticCurvePublicKey) and isinstance(key.curve, _CURVES)):
        raise ValueError(
            f"its key must be P-256, P-384, or RSA with at least {_RSA_BITS_MIN} bits; {_NEW_REQUEST}"
        )
    if not is_signed:
        raise ValueError("its signature is invalid, so it was altered or uses SHA-1: ask for a new request")
    own = {leaf.name, leaf.identity.path, *(str(each.value) for each in leaf_names(leaf))}
    alternatives = [each for each in extensions if isinstance(each, x509.SubjectAlternativeName)]
    for name in [*(common_names or [""]), *(str(each.value) for names in alternatives for each in names)]:
        if name.lower() not in map(str.lower, own):
            raise ValueError(
                f"it is for {quote(name)}, not for {leaf.name}: ask for a request with /CN={leaf.name}"
            )
    return request


def public_key_of(request: x509.CertificateSigningRequest) -> PublicKey:
    """Return the key of a request from `read_request`."""
    key = request.public_key()
    assert isinstance(key, PublicKey)
    return key


def sign_request(config: ClusterConfig, leaf: LeafSpec, ca: KeyPair, source: Path, target: Path) -> int:
    """Write a certificate for the request in ``source`` to ``target``. Raises `CommandError`.

    The new certificate and the request replace the certificate and the key in the cluster's directory. That does
    not happen if local commands need the key, or if the directory is an operator's copy.

    If the replaced key is a bank's or a client's, its certificates are revoked, because backups of the keys and
    exports still contain it. Returns the Unix time before which they are revoked, or 0 if nothing was revoked.
    """
    try:
        request = read_request(source.read_bytes(), leaf)
    except ValueError as error:
        raise CommandError(f"{source} was not signed: {error}") from None
    key = public_key_of(request)
    is_recorded = leaf.name not in _USED_IN_THE_FOLDER and not config.is_operator_copy
    revoked_before = _revoke_held_key(config, leaf, key) if is_recorded else 0
    leaf = leaf._replace(revoked_before=max(leaf.revoked_before, revoked_before))
    # A certificate that is not stored here must start before any later one, so that `rotate --revoke` covers it.
    early = max(int(time.time() - BACKDATE.total_seconds()) - 1, leaf.revoked_before)
    pem = certificate_pem(sign_certificate(leaf, ca, key, next_start(leaf) if is_recorded else early))
    if not is_recorded:  # A revocation would miss a certificate that is valid from the same second.
        time.sleep(max(0.0, early + 1 - time.time()))
    atomic_write(target, pem, mode=0o644)
    if is_recorded:
        atomic_write(leaf.request, request.public_bytes(serialization.Encoding.PEM))
        atomic_write(leaf.certificate, pem, mode=0o644)
        leaf.key.unlink(missing_ok=True)
    return revoked_before


def _revoke_held_key(config: ClusterConfig, leaf: LeafSpec, new_key: PublicKey) -> int:
    """Revoke the certificates for the keys that this directory has made for somebody else, as in `sign_request`.

    This precedes the signing, so that repeating an interrupted command cannot revoke the new key.
    """
    held = load_pair(leaf.certificate, leaf.key)
    if held is None or leaf.name not in (*config.banks, *config.clients):
        return 0
    before = valid_from(held.certificate) + 1
    if is_key_revoked(config.folder, new_key):
        raise CommandError(f"{leaf.name} cannot be given a certificate: {REVOKED_KEY}")
    if is_key_revoked(config.folder, new_key, assuming={leaf.identity: before}):
        raise CommandError(
            f"the request has a key of an earlier certificate of {leaf.name}, which signing would revoke:"
            f" {_NEW_REQUEST}"
        )
    revoke_before(config.folder, leaf.identity, before)
    return before
