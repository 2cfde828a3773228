"""A version of the CA's certificate for browsers, which is valid only for the names of the API and the console.

It has the same name and key as the CA, so it verifies the same certificates, but it adds name constraints (RFC
5280, 4.2.1.10). The CA's own certificate cannot have name constraints, because adding a host to cluster.yaml would
then require a new CA everywhere.
"""

from datetime import UTC, datetime
from ipaddress import ip_network

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.x509.oid import ExtendedKeyUsageOID

from nodes.common.errors import CommandError
from orchestrator.config.topology import ClusterConfig
from orchestrator.pki.certificates import host_names, leaf_names, list_leaves
from orchestrator.pki.x509 import BACKDATE, KeyPair, Validity, certificate_builder


def create_browser_authority(config: ClusterConfig, ca: KeyPair) -> tuple[x509.Certificate, list[str]]:
    """Return the CA certificate for browsers, and the names for which it is valid. Raises `CommandError`."""
    # A console that serves plain HTTP on this host still uses TLS when it is deployed in a container.
    web = [
        leaf._replace(hosts=leaf.hosts or host_names(config.web[leaf.name].address))
        for leaf in list_leaves(config)
        if leaf.name in config.web
    ]
    if not web:
        raise CommandError(f"{config.folder.config} has neither `api` nor `console`, so no browser needs the CA")
    permitted: dict[str, x509.GeneralName] = {}
    for name in (name for leaf in web for name in leaf_names(leaf)):
        if isinstance(name, x509.DNSName | x509.IPAddress):
            text = str(name.value)
            permitted[text] = name if isinstance(name, x509.DNSName) else x509.IPAddress(ip_network(text))
    subject, validity = (
        ca.certificate.subject,
        Validity(datetime.now(UTC) - BACKDATE, ca.certificate.not_valid_after_utc),
    )
    builder = (
        certificate_builder(subject, ca.key.public_key(), validity, is_ca=True)
        .issuer_name(subject)
        .add_extension(x509.NameConstraints(permitted.values(), None), critical=True)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
    )
    return builder.sign(ca.key, hashes.SHA256()), list(permitted)
