"""Cuts off a bank or a client: every certificate that was ever issued to it becomes invalid.

Revocations are recorded in ``ca/revoked.json`` (`nodes.security.revocation` defines their meaning), beside
the authority's key, whose holder alone decides on identities. A record is never removed: to readmit somebody,
issue a successor with ``certs rotate NAME``.
"""

import json
import time
from collections.abc import Iterator

from interbank.names import Identity, PeerKind, parse_identity
from interbank.tls import NO_REVOCATIONS, RevocationList, load_revocations
from orchestrator.config.config import ClusterConfig
from orchestrator.config.files import atomic_write
from orchestrator.config.folder import ClusterFolder
from orchestrator.output.errors import CommandError
from orchestrator.pki.pem import find_uri, load_certificates


def read_revoked(folder: ClusterFolder) -> RevocationList:
    """Return the recorded revocations; raises `interbank.tls.CertificateError` if broken."""
    return load_revocations(folder.revoked) if folder.revoked.exists() else NO_REVOCATIONS


def find_identity(config: ClusterConfig, name: str) -> Identity:
    """Return the identity that ``HDFC``, ``shell`` or ``client/till`` refers to; raises `CommandError`."""
    if name in ("gateway", "operator"):
        raise CommandError(
            f"nothing works without a certificate of the {name}: "
            f"use `cluster certs rotate {name} --revoke`, which first puts a successor in its place"
        )
    path = name if "/" in name else f"bank/{name}" if name in config.banks else f"client/{name}"
    try:
        identity = parse_identity(f"spiffe://{config.name}/{path}")
    except ValueError as error:
        raise CommandError(
            f"{name[:40]!r} is not the name of a bank or client, such as HDFC, shell or client/till"
        ) from error
    clients = ("shell", *config.clients)
    if identity.kind is PeerKind.CLIENT and "/" not in name and name not in clients:
        known = ", ".join([*config.banks, *clients])
        raise CommandError(
            f"there is no certificate {name!r} here ({known}); for one issued by hand, write client/{name}"
        )
    return identity


def revoke(folder: ClusterFolder, identity: Identity) -> int:
    """Revoke every existing certificate of ``identity``; return the time from which new ones are valid."""
    # Times are whole seconds: to cover a certificate that was issued in this second, revoke from the next.
    since = max([int(time.time()), *(begins + 1 for begins in _find_beginnings(folder, identity))])
    record_revocation(folder, identity, since)
    return since


def record_revocation(folder: ClusterFolder, identity: Identity, since: int) -> None:
    """Record certificates of ``identity`` from before ``since`` as revoked; never weaken an earlier record.

    Raises `interbank.tls.CertificateError`, even if the file is missing: a new one would readmit
    everybody else.
    """
    known = dict(load_revocations(folder.revoked))
    known[identity] = max(since, known.get(identity, 0))
    write_revoked(folder, known)


def write_revoked(folder: ClusterFolder, revoked: RevocationList) -> None:
    """Write the file that the nodes read."""
    rows = [{"identity": identity.uri, "before": since} for identity, since in revoked.items()]
    atomic_write(folder.revoked, (json.dumps({"revoked": rows}, indent=2) + "\n").encode(), mode=0o644)


def _find_beginnings(folder: ClusterFolder, identity: Identity) -> Iterator[int]:
    """Yield the start of validity of each local certificate of ``identity``, in seconds since 1970."""
    for path in folder.certs.glob("*/*.crt"):
        for certificate in load_certificates(path):
            if find_uri(certificate) == identity.uri:
                yield int(certificate.not_valid_before_utc.timestamp())
