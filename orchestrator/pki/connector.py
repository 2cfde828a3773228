"""Test certificates for a ledger connector over HTTP. In production, the institution's own CA issues them."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography.x509 import ExtendedKeyUsage
from cryptography.x509.oid import ExtendedKeyUsageOID

from nodes.common.files import atomic_write
from orchestrator.pki import x509

_LIFETIME = timedelta(days=365)
_HOSTS = "localhost", "127.0.0.1", "::1"


def create_test_certificates(folder: Path) -> None:
    """Write ca.crt, server.crt and server.key for localhost, and node.crt and node.key for the client.

    The key of the CA is not kept, so nobody can issue another certificate.
    """
    now = datetime.now(UTC)
    validity = x509.Validity(now - x509.BACKDATE, now + _LIFETIME)
    ca = x509.create_ca(x509.distinguished_name("Connector test CA"), validity)
    atomic_write(folder / "ca.crt", x509.certificate_pem(ca.certificate), mode=0o644)
    for name, hosts, usage in (
        ("server", _HOSTS, ExtendedKeyUsageOID.SERVER_AUTH),
        ("node", ["node"], ExtendedKeyUsageOID.CLIENT_AUTH),
    ):
        subject, names = x509.distinguished_name(name), x509.alternative_names([], hosts)
        pair = x509.create_leaf(ca, subject, validity, names, ExtendedKeyUsage([usage]))
        x509.write_pair(folder / f"{name}.crt", folder / f"{name}.key", pair)
