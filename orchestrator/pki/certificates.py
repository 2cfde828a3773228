"""The cluster's leaf certificates: which ones it needs, their status, and issuing and renewing them.

The CA signs one certificate for each node, one for the operator, one for the shell, and one for each other client.
Each certificate has exactly one URI, which is its SPIFFE ID, and repeats that identity as a DNS name (see
`interbank.names`).

Of the nodes' certificates, only the gateway's is also valid for host names. Clients in other languages may verify
nothing but the host name, so a bank with a certificate for the same host could impersonate the gateway. The Envoy
proxy is an exception, because it answers clients in the gateway's name. Its certificate exists only after
`cluster export envoy`. The certificates of the API, and of a console that uses TLS, contain host names too,
because curl and browsers need them, and both processes see users' passwords anyway.

Every decision is based on the files alone, so `ensure_certificates` repairs whatever a crash or an edit has left.
"""

import os
import time
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import NamedTuple
from uuid import uuid4

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID

from interbank.names import Identity, PeerKind, split_address
from interbank.tls import (
    NO_REVOCATIONS,
    RevocationList,
    certificate_identity,
    check_key_permissions,
    direct_name,
    expected_server_name,
    is_issued_by,
    is_revoked,
    load_revocations,
    reissued_name,
)
from nodes.common.errors import CommandError
from nodes.common.files import atomic_write
from nodes.common.hung_disk import within_timeout
from nodes.common.local_time import format_with_offset
from nodes.core.process_names import API, CONSOLE, CUSTOMER_CONSOLE, GATEWAY
from nodes.security.private_keys import generate_key, key_pem
from nodes.security.trust_record import TRUST_RECORD_NAME
from orchestrator.config.files import chmod_own, is_folder_exposed
from orchestrator.config.paths import PROXY, ClusterFolder
from orchestrator.config.topology import ClusterConfig, export_hint
from orchestrator.pki import authority
from orchestrator.pki.hmac_keys import create_hmac_keys, explain_lost_key, read_hmac_key, require_hmac_key
from orchestrator.pki.issued_keys import is_key_revoked, record_keys
from orchestrator.pki.revocation import learn_revocations, write_revocations
from orchestrator.pki.x509 import (
    BACKDATE,
    KeyPair,
    PublicKey,
    Validity,
    alternative_names,
    certificate_pem,
    diagnose_validity,
    distinguished_name,
    get_extension,
    load_certificate,
    load_keys,
    load_pair,
    load_requested_key,
    remove_unused_keys,
    serial_of,
    sign_leaf,
    valid_from,
    write_pair,
)

LEAF_LIFETIME = timedelta(days=365)
RENEWAL_WINDOW = timedelta(days=30)
_AUTHORITY_REPLACEMENT_WINDOW = timedelta(days=7)
"""Replacing the CA in one step locks out other hosts, so the operator first gets some weeks to rotate it."""
REVOKED = "was revoked"
REVOKED_KEY = "its key belongs to a revoked certificate; ask its owner for a signing request with a new key"
PROXY_HINT = "run `cluster export envoy`, and restart Envoy with the exported files"
_MISSING = "missing"
_WAIT_S_MAX = 10.0


class LeafSpec(NamedTuple):
    """A certificate that the cluster needs, and the paths of its files."""

    name: str
    identity: Identity
    hosts: tuple[str, ...]
    certificate: Path
    key: Path
    request: Path
    """The signing request, which exists instead of ``key`` if the key was created on another host."""
    address: str
    """The address at which this host reaches the node, with commas between replicas. Empty for a client."""
    remote: tuple[str, ...]
    """The names of the node's processes that run on other hosts."""
    revoked_before: int
    """The Unix time before which this identity's certificates are revoked, or 0 if none is revoked."""
    folder: ClusterFolder

    @property
    def has_own_key(self) -> bool:
        """Whether the private key is kept on another host instead of in the cluster's directory."""
        return self.request.exists()

    @property
    def is_server(self) -> bool:
        """Whether the certificate belongs to a process that accepts TLS connections."""
        return self.identity.kind is PeerKind.BANK or bool(self.hosts)


class CertificateChange(NamedTuple):
    """A file that was created or repaired, or that needs attention."""

    path: Path
    reason: str

    def __str__(self) -> str:
        return f"{self.path.parent.name}/{self.path.name}: {self.reason}"


class CertificateStatus(NamedTuple):
    """A certificate on disk. ``problem`` is empty if it is usable."""

    name: str
    identity: str
    serial: str
    not_after: datetime | None
    days_left: int
    problem: str


def list_leaves(config: ClusterConfig, *, with_proxy: bool = False) -> list[LeafSpec]:
    """Return the leaf certificates that the cluster needs.

    Raises `CertificateError` if the revocation list is invalid.
    """
    identities = {
        GATEWAY: Identity(config.name, PeerKind.GATEWAY),
        **{name: Identity(config.name, PeerKind.BANK, name) for name in config.banks},
        "operator": Identity(config.name, PeerKind.OPERATOR),
        **{name: Identity(config.name, PeerKind.CLIENT, name) for name in ("shell", *config.clients)},
    }
    if config.api:
        identities[API] = Identity(config.name, PeerKind.API)
    if config.console:
        identities[CONSOLE] = Identity(config.name, PeerKind.CLIENT, CONSOLE)
    if config.has_customer_console:
        identities[CUSTOMER_CONSOLE] = Identity(config.name, PeerKind.CLIENT, CUSTOMER_CONSOLE)
    if with_proxy or config.folder.certificate(PROXY).exists():
        identities[PROXY] = Identity(config.name, PeerKind.PROXY)
    revoked, gateway = _load_revocations(config.folder), identities[GATEWAY]
    services = config.folder.read_service_names()
    hosts = {
        GATEWAY: host_names(config.gateway.public_address),
        PROXY: (gateway.tls_name, expected_server_name(gateway, revoked), *host_names(config.envoy.address)),
        **{
            name: host_names(",".join(each.addresses))
            for name, each in config.web.items()
            if each.has_tls or name in services
        },
    }
    addresses = config.addresses | {
        name: ",".join(each.address for each in config.web_members if each.certificate_name == name)
        for name in (*config.web, CUSTOMER_CONSOLE)
    }
    hosts[CUSTOMER_CONSOLE] = (*hosts.get(CONSOLE, ()), *services.get(CONSOLE, ()))
    addresses[PROXY] = config.envoy.address
    return [
        LeafSpec(
            name,
            identity,
            hosts=(*hosts.get(name, ()), *services.get(name, ())),
            certificate=config.folder.certificate(name),
            key=config.folder.key(name),
            request=config.folder.signing_request(name),
            address=addresses.get(name, ""),
            remote=tuple(each.name for each in config.remote_members if each.node == name),
            revoked_before=revoked.get(identity, 0),
            folder=config.folder,
        )
        for name, identity in identities.items()
    ]


def list_held_leaves(config: ClusterConfig) -> list[LeafSpec]:
    """Return the leaves whose files belong in this directory. An operator's copy holds only the operator's."""
    return [leaf for leaf in list_leaves(config) if leaf.name == "operator" or not config.is_operator_copy]


def host_names(addresses: str) -> tuple[str, ...]:
    """Return the host names for the certificate of a server that has these comma-separated addresses."""
    # A certificate has no place for the zone of an IPv6 address, or for the final dot of a name.
    hosts = (split_address(each)[0].partition("%")[0].removesuffix(".").lower() for each in addresses.split(","))
    return "localhost", "127.0.0.1", "::1", *hosts


def _load_revocations(folder: ClusterFolder) -> RevocationList:
    return load_revocations(folder.revoked) if folder.revoked.exists() else NO_REVOCATIONS


# Issuing


def ensure_certificates(config: ClusterConfig) -> Iterator[CertificateChange]:
    """Create or replace every certificate and key that is missing or unusable, and yield each change.

    Call this only while no node is running. It completes an interrupted CA rotation without waiting, unless that
    could lock out a bank on another host. The CA's key is needed only if something must be signed. Raises
    `CommandError`.
    """
    folder = config.folder
    authority.require_not_postdated(folder)
    _require_keys_not_lost(config)
    folder.certs.mkdir(mode=0o700, parents=True, exist_ok=True)
    yield from _restrict_permissions(folder)
    has_key = authority.load_authority(folder) is not None
    problem = authority.diagnose_authority(
        config, margin=_AUTHORITY_REPLACEMENT_WINDOW if has_key else timedelta()
    )
    if problem:
        if folder.ca_certificate.exists():
            authority.require_signing_key(folder, f"another {folder.ca_certificate.name} ({problem})")
        authority.install_new_authority(config)
        yield CertificateChange(folder.ca_certificate, f"{problem}; all certificates are replaced")
    elif authority.is_rotating(folder) and not config.remote_members:
        authority.trust_next(folder)
        authority.promote_next(folder)
    if not folder.revoked.exists():
        write_revocations(folder, NO_REVOCATIONS)
        if not problem:  # a new CA has revoked nothing
            reason = "was missing: revoked certificates are accepted until you repeat `cluster certs revoke`"
            yield CertificateChange(folder.revoked, reason)
    learn_revocations(folder)
    ensure_cluster_id(folder)
    yield from renew_leaves(config)
    if not config.remote_members and authority.drop_old(folder):
        yield CertificateChange(folder.ca_certificate, "the new authority has replaced the old one")
    yield from ensure_token_key(folder)
    yield from review_hmac_keys(folder)
    require_hmac_key(folder, folder.commit_log_key)


def _require_keys_not_lost(config: ClusterConfig) -> None:
    """Refuse to treat a cluster that has lost all of certs/ as new, which would orphan its backups and its log."""
    for log in () if config.folder.has_certificates else config.commit_logs():
        with suppress(OSError):
            if within_timeout(log.folder, (log.folder / TRUST_RECORD_NAME).exists):
                raise CommandError(
                    f"{config.folder.certs} is empty, but {log.folder} contains the commit log of an existing"
                    " cluster: run `cluster recover --keys FILE`, or pass --unauthenticated instead"
                    " of --keys if the saved keys are lost. To start a new cluster, move that log elsewhere"
                )


def require_local_keys(config: ClusterConfig) -> None:
    """Raise `CommandError` if a process should run on this host, but its private key is on another host."""
    for member in config.members + config.web_members:
        if member.is_local and (request := config.folder.signing_request(member.certificate_name)).exists():
            raise CommandError(f"{member.name} has its key on another host: to run it here, delete {request}")


def ensure_cluster_id(folder: ClusterFolder) -> None:
    """Create the ID that the cluster's PostgreSQL databases record, unless it exists or certs/ is read-only."""
    if not folder.read_cluster_id() and os.access(folder.cluster_id.parent, os.W_OK):
        atomic_write(folder.cluster_id, f"{uuid4()}\n".encode())


def renew_leaves(config: ClusterConfig, *, only_operator: bool = False) -> Iterator[CertificateChange]:
    """Replace the leaves that are unusable or about to expire, which running nodes then reload.

    Raises `CommandError`.
    """
    ca = authority.load_signing_certificate(config.folder)
    for leaf in list_held_leaves(config):
        if only_operator and leaf.name != "operator":
            continue
        if problem := diagnose_leaf(leaf, ca, margin=RENEWAL_WINDOW):
            yield CertificateChange(leaf.certificate, f"{problem}; {_renew(config.folder, leaf, ca, problem)}")
        elif remove_unused_keys(leaf.certificate, leaf.key):
            yield CertificateChange(leaf.key, "a replacement was interrupted; completed")
    if not only_operator:
        yield from _report_removed_clients(config, ca)


def ensure_proxy_certificate(config: ClusterConfig) -> None:
    """Issue Envoy's certificate, unless a usable certificate exists.

    Raises `CommandError` if the certificate cannot be issued or was revoked.
    """
    proxy = list_leaves(config, with_proxy=True)[-1]
    problem = diagnose_leaf(proxy, authority.load_signing_certificate(config.folder))
    if problem == REVOKED:
        raise CommandError(f"the certificate of the proxy {REVOKED}: first run `cluster certs rotate {PROXY}`")
    if problem:
        issue_leaf(proxy, authority.require_signing_key(config.folder, f"{proxy.certificate.name} ({problem})"))


def ensure_token_key(folder: ClusterFolder) -> Iterator[CertificateChange]:
    """Create the key that signs tokens, unless a usable key exists. A running gateway reloads the key."""
    if not any(isinstance(key.curve, ec.SECP256R1) for key in load_keys(folder.token_key)[:1]):
        problem = "does not hold a P-256 key" if folder.token_key.exists() else _MISSING
        atomic_write(folder.token_key, key_pem(generate_key()))
        yield CertificateChange(folder.token_key, f"{problem}; replaced")


def review_hmac_keys(folder: ClusterFolder) -> Iterator[CertificateChange]:
    """Create the HMAC keys that the cluster has never had. A lost key is reported, and never replaced."""
    for path in create_hmac_keys(folder):
        yield CertificateChange(path, "created; save it with `cluster keys save FILE.gpg`")
    for path in folder.hmac_keys:
        if not read_hmac_key(folder, path):
            yield CertificateChange(path, explain_lost_key(folder, path))


def issue_leaf(leaf: LeafSpec, ca: KeyPair, start: int | None = None) -> x509.Certificate:
    """Replace a leaf's certificate, and also its key unless that is kept on another host.

    Raises the same errors as `sign_certificate`.
    """
    start = start or next_start(leaf)
    if not leaf.has_own_key:
        key = generate_key()
        certificate = sign_certificate(leaf, ca, key.public_key(), start)
        write_pair(leaf.certificate, leaf.key, KeyPair(certificate, key))
        return certificate
    if (requested := load_requested_key(leaf.request)) is None:
        raise CommandError(f"{leaf.request} is damaged: repeat `cluster certs sign {leaf.name}`")
    certificate = sign_certificate(leaf, ca, requested, start)
    atomic_write(leaf.certificate, certificate_pem(certificate), mode=0o644)
    return certificate


def next_start(leaf: LeafSpec, *in_use: x509.Certificate | None) -> int:
    """Return the Unix time at which a leaf's next certificate becomes valid.

    This is later than the start of the current certificate and of the certificates ``in_use``.
    """
    now, older = time.time(), filter(None, [load_certificate(leaf.certificate), *in_use])
    # Start after the predecessors, so that they can be revoked alone, unless a wrong clock postdated one.
    after_older = [valid_from(each) + 1 for each in older if valid_from(each) <= now]
    return max(int(now - BACKDATE.total_seconds()), leaf.revoked_before, *after_older)


def sign_certificate(leaf: LeafSpec, ca: KeyPair, key: PublicKey, start: int) -> x509.Certificate:
    """Sign and return a leaf's certificate for ``key``, waiting if necessary until the Unix time ``start``.

    Raises `CommandError` if the key was ever revoked, or if the leaf's last revocation is dated far in the future.
    """
    if is_key_revoked(leaf.folder, key):
        raise CommandError(f"{leaf.name} cannot be given a certificate: {REVOKED_KEY}")
    now = time.time()
    validity = Validity(datetime.fromtimestamp(start, UTC), datetime.now(UTC) + LEAF_LIFETIME)
    if start - now > _WAIT_S_MAX:
        raise CommandError(
            f"{leaf.identity.path} was revoked as of {format_with_offset(validity.not_before)}, and cannot get"
            " a new certificate before then: check this machine's clock"
        )
    time.sleep(max(0.0, start - now))  # only if the predecessor was revoked in this second
    # Clients require the name of the last revocation now, and that of ``start`` if older certificates are revoked.
    names = leaf_names(leaf, leaf.revoked_before, start)
    certificate = sign_leaf(ca, key, distinguished_name(leaf.name), validity, [_key_usages(leaf), names])
    record_keys(leaf.folder, [certificate])
    return certificate


def _renew(folder: ClusterFolder, leaf: LeafSpec, ca: x509.Certificate | None, problem: str) -> str:
    """Replace a leaf if that is allowed and possible; return what happened."""
    if problem == REVOKED or has_revoked_key(leaf):
        state = "stays revoked" if problem == REVOKED else "its key was revoked, so it is not renewed"
        return f"{state} until you run `cluster certs {'sign' if leaf.has_own_key else 'rotate'} {leaf.name}`"
    was_usable = not diagnose_leaf(leaf, ca)
    if authority.load_authority(folder) is None and was_usable:
        return f"to renew it, put {folder.ca_key} back and run `cluster certs renew`"
    if leaf.certificate.exists() and not os.access(leaf.certificate.parent, os.W_OK):
        return (
            f"{leaf.certificate.parent} is read-only: run `cluster certs renew` in the directory from which"
            " these files were copied"
        )
    issue_leaf(leaf, authority.require_signing_key(folder, f"{leaf.certificate.name} ({problem})"))
    if leaf.name == PROXY:
        return f"replaced; {PROXY_HINT}"
    is_handed_out = leaf.identity.kind is PeerKind.CLIENT and leaf.name != "shell" and not leaf.identity.is_console
    if is_handed_out and problem != _MISSING:
        return f"replaced; give {leaf.name} the new certificate{'' if leaf.has_own_key else ' and key'}"
    # A process whose certificate is still usable is renewed over the network.
    return "; ".join(["replaced", *map(export_hint, () if was_usable or problem == _MISSING else leaf.remote)])


def _report_removed_clients(config: ClusterConfig, ca: x509.Certificate | None) -> Iterator[CertificateChange]:
    """Report valid certificates of clients that are no longer in cluster.yaml: removal does not revoke them."""
    needed, revoked = {leaf.certificate for leaf in list_leaves(config)}, _load_revocations(config.folder)
    # Even if they are switched off, because their keys were never handed out.
    needed.update(map(config.folder.certificate, (CONSOLE, CUSTOMER_CONSOLE)))
    for path in sorted(set(config.folder.certs.glob("client/*.crt")) - needed):
        certificate, identity = load_certificate(path), Identity(config.name, PeerKind.CLIENT, path.stem)
        is_trusted = certificate is not None and ca is not None and is_issued_by(certificate, ca)
        if certificate and is_trusted and not is_revoked(revoked, identity, valid_from(certificate)):
            advice = f"run `cluster certs revoke {identity.path}`"
            yield CertificateChange(path, f"is still accepted, although cluster.yaml has no such client: {advice}")


def _restrict_permissions(folder: ClusterFolder) -> Iterator[CertificateChange]:
    for path in filter(Path.exists, (folder.certs, *sorted(folder.certs.rglob("*")))):
        if path.is_dir():
            is_open, mode = is_folder_exposed(path), 0o700
        elif path.suffix in (".crt", ".json", ".md"):
            is_open, mode = bool(path.stat().st_mode & 0o022), 0o644
        else:  # a file of any other type may hold a key, as next.pem does
            is_open, mode = bool(check_key_permissions(path, path.stat())), 0o600
        if is_open and chmod_own(path, mode):
            yield CertificateChange(path, "could be read by others; access removed")


def leaf_names(leaf: LeafSpec, *revocation_times: int) -> x509.SubjectAlternativeName:
    """Return the alternative names for a leaf's certificate that is issued after revocations at these times."""
    reissued = [reissued_name(leaf.identity, revoked_at) for revoked_at in revocation_times if revoked_at]
    names = [leaf.identity.tls_name, *reissued]
    direct = map(direct_name, names) if leaf.name == GATEWAY else ()
    return alternative_names([leaf.identity.uri], [*names, *direct, *leaf.hosts])


def _key_usages(leaf: LeafSpec) -> x509.ExtendedKeyUsage:
    server = [ExtendedKeyUsageOID.SERVER_AUTH] if leaf.is_server else []
    return x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH, *server])


# Status


def list_certificates(config: ClusterConfig) -> list[CertificateStatus]:
    """Return the status of the CA and of every leaf."""
    ca = authority.load_signing_certificate(config.folder)
    problem = authority.diagnose_authority(config)
    if not problem and authority.is_rotating(config.folder):
        problem = "is being replaced: run `cluster certs rotate --ca` to complete the rotation"
    leaves = [
        certificate_status(leaf.name, load_certificate(leaf.certificate), diagnose_leaf(leaf, ca))
        for leaf in list_held_leaves(config)
    ]
    return [certificate_status("ca", ca, problem), *leaves]


def expiry_times(folder: ClusterFolder) -> dict[str, str]:
    """Return when each certificate on disk expires, in RFC 3339 format, by the name of the certificate."""
    certificates = {path.stem: load_certificate(path) for path in folder.certs.glob("*/*.crt")}
    return {name: each.not_valid_after_utc.isoformat() for name, each in certificates.items() if each}


def is_leaf_revoked(leaf: LeafSpec) -> bool:
    """Return whether a leaf was revoked and not reissued, even if its files were deleted since."""
    certificate = load_certificate(leaf.certificate)
    if certificate is None:
        # The gateway and the operator get a new certificate before each revocation, so theirs is only missing.
        return leaf.revoked_before > 0 and leaf.identity.kind in (PeerKind.BANK, PeerKind.CLIENT, PeerKind.API)
    return valid_from(certificate) < leaf.revoked_before


def has_revoked_key(leaf: LeafSpec) -> bool:
    """Return whether the key in a leaf's signing request was revoked, perhaps under another name."""
    key = load_requested_key(leaf.request)
    return key is not None and is_key_revoked(leaf.folder, key)


def diagnose_leaf(leaf: LeafSpec, ca: x509.Certificate | None, *, margin: timedelta = timedelta()) -> str | None:
    """Return why a leaf is unusable under ``ca`` or expires within ``margin``, or None if it is fine."""
    if is_leaf_revoked(leaf):
        return REVOKED
    certificate = _load_matching(leaf)
    if certificate is None:
        return "is invalid or lacks its key" if leaf.certificate.exists() else _MISSING
    if ca is None or not is_issued_by(certificate, ca):
        return "was not signed by this cluster's authority"
    required = set(leaf_names(leaf, leaf.revoked_before or valid_from(certificate)))
    names = set(get_extension(certificate, x509.SubjectAlternativeName) or ())
    if not required <= names or certificate_identity(certificate) != leaf.identity:
        return "was issued for another name or address"
    return diagnose_validity(certificate, margin)


def _load_matching(leaf: LeafSpec) -> x509.Certificate | None:
    """Return a leaf's certificate if it is for its key, or for its signing request."""
    if not leaf.has_own_key:
        pair = load_pair(leaf.certificate, leaf.key)
        return pair.certificate if pair else None
    certificate = load_certificate(leaf.certificate)
    return certificate if certificate and certificate.public_key() == load_requested_key(leaf.request) else None


def certificate_status(name: str, certificate: x509.Certificate | None, problem: str | None) -> CertificateStatus:
    """Return the status of a certificate that has this ``problem``."""
    if certificate is None:
        return CertificateStatus(name, "", "", None, 0, problem or "")
    identity, not_after = certificate_identity(certificate), certificate.not_valid_after_utc
    uri, days_left = identity.uri if identity else "", (not_after - datetime.now(UTC)).days
    return CertificateStatus(name, uri, serial_of(certificate), not_after, days_left, problem or "")
