"""The cluster's certificates: created when missing, replaced when no longer usable.

Each cluster has one authority. It signs one leaf certificate for each node, for the operator, for the
users' shells and for each other client. Every leaf has exactly one URI, its SPIFFE identity, and repeats
that identity as DNS names (`interbank.names`). Only the gateway's is also valid for host names:
programs in other languages may check nothing else, so a bank on the same host with such a certificate
could impersonate the gateway.

All decisions follow from what the files contain, so the next `ensure_certificates` finds and repairs whatever
an interrupted run or a manual change has left.
"""

import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from interbank.names import Identity, PeerKind
from interbank.tls import NO_REVOCATIONS, is_issued_by, reissued_name
from orchestrator.config.config import ClusterConfig, advise_export
from orchestrator.config.files import atomic_write
from orchestrator.config.folder import ClusterFolder
from orchestrator.pki.authority import (
    Authority,
    ClockBehind,
    advise_on_clock,
    choose_beginning,
    drop_old,
    find_authority_fault,
    find_signer,
    find_time_fault,
    is_changing,
    key_usage,
    load_authority,
    make_authority,
    promote_next,
    require_begun,
    require_key,
    start_certificate,
    trust_next,
    write_authority,
)
from orchestrator.pki.pem import (
    find_extension,
    find_key,
    find_uri,
    key_pem,
    load_certificate,
    load_keys,
    new_key,
    trim_keys,
    write_pair,
)
from orchestrator.pki.revocation import read_revoked, write_revoked
from orchestrator.proxy.addresses import GATEWAY, split_address

LEAF_LIFE = timedelta(days=365)
RENEWED_BEFORE = timedelta(days=7)
REVOKED = "was revoked"
_MISSING = "missing"
_WAIT_S_MAX = 10.0


class Leaf(NamedTuple):
    """A certificate that the cluster should have."""

    name: str
    identity: Identity
    hosts: tuple[str, ...]
    certificate: Path
    key: Path
    address: str = ""
    """Where its node listens; empty for clients."""
    is_elsewhere: bool = False
    """Whether its node runs on another host, to which somebody has to copy it."""
    revoked_before: int = 0
    """Certificates valid from before this time are revoked; seconds since 1970, 0 if none was revoked."""

    @property
    def is_node(self) -> bool:
        """Whether it belongs to a server, not only to a client."""
        return self.identity.kind in (PeerKind.GATEWAY, PeerKind.BANK)


class Change(NamedTuple):
    """A file that was created or repaired, and why."""

    path: Path
    why: str

    def __str__(self) -> str:
        return f"{self.path.parent.name}/{self.path.name}: {self.why}"


class Listed(NamedTuple):
    """A certificate as it is on disk; ``fault`` is empty if it can be used."""

    name: str
    identity: str
    serial: str
    not_after: datetime | None
    days_left: int
    fault: str


def list_leaves(config: ClusterConfig) -> list[Leaf]:
    """Return every certificate that the cluster should have, except the authority's.

    Raises `interbank.tls.CertificateError`.
    """
    kinds = {
        GATEWAY: PeerKind.GATEWAY,
        **dict.fromkeys(config.banks, PeerKind.BANK),
        "operator": PeerKind.OPERATOR,
        **dict.fromkeys(("shell", *config.clients), PeerKind.CLIENT),
    }
    hosts = "localhost", "127.0.0.1", "::1", split_address(config.gateway.address)[0]
    revoked = read_revoked(config.folder)
    leaves = []
    for name, kind in kinds.items():
        identity = Identity(config.name, kind, name if kind in (PeerKind.BANK, PeerKind.CLIENT) else "")
        leaves.append(
            Leaf(
                name,
                identity,
                hosts=hosts if name == GATEWAY else (),
                certificate=config.folder.certificate(name),
                key=config.folder.key(name),
                address=config.addresses.get(name, ""),
                is_elsewhere=name in config.elsewhere,
                revoked_before=revoked.get(identity, 0),
            )
        )
    return leaves


# -- made ---------------------------------------------------------------------------


def ensure_certificates(config: ClusterConfig) -> Iterator[Change]:
    """Create what is missing or no longer usable; yield each change once it is made.

    Call it only while no node runs: it completes an interrupted replacement of the authority at once, unless
    a bank runs on another host, which that could lock out. Without the authority's key all is well as long as
    nothing has to be signed. Raises `CommandError`, also if the authority is not valid yet.
    """
    folder = config.folder
    require_begun(folder)
    folder.certs.mkdir(mode=0o700, parents=True, exist_ok=True)
    yield from _close_to_others(folder)
    has_key = load_authority(folder) is not None
    fault = find_authority_fault(config, renewed_before=RENEWED_BEFORE if has_key else timedelta())
    if fault:
        if folder.ca_certificate.exists() and not has_key:
            require_key(folder, f"another {folder.ca_certificate.name} ({fault})")
        is_new = not folder.ca_certificate.exists() and not folder.ca_key.exists()
        folder.next_authority.unlink(missing_ok=True)
        write_authority(folder, make_authority(config))
        yield Change(folder.ca_certificate, fault if is_new else f"{fault}; all certificates are replaced")
    elif is_changing(folder) and not config.elsewhere:
        trust_next(folder)
        promote_next(folder)
    if not folder.revoked.exists():
        write_revoked(folder, NO_REVOCATIONS)
        if not fault:  # a new authority has revoked nothing yet
            yield Change(
                folder.revoked,
                "was missing: revoked certificates are accepted until you repeat `cluster certs revoke`",
            )
    yield from renew_leaves(config)
    if not config.elsewhere and drop_old(folder):
        yield Change(folder.ca_certificate, "the new authority has replaced the old one")
    yield from ensure_token_key(folder)


def renew_leaves(config: ClusterConfig) -> Iterator[Change]:
    """Replace certificates that are unusable or soon will be; running nodes reload them.

    Raises `CommandError`.
    """
    folder = config.folder
    signer = find_signer(folder)
    for leaf in list_leaves(config):
        fault = find_fault(leaf, signer, renewed_before=RENEWED_BEFORE)
        if fault == REVOKED:
            yield Change(leaf.certificate, f"{REVOKED}; stays revoked until `cluster certs rotate {leaf.name}`")
        elif fault and load_authority(folder) is None and not find_fault(leaf, signer):
            yield Change(
                leaf.certificate, f"{fault}; to renew it, put {folder.ca_key} back and run `cluster certs renew`"
            )
        elif fault:
            try:
                make_leaf(leaf, require_key(folder, f"{leaf.certificate.name} ({fault})"))
            except ClockBehind as error:
                yield Change(leaf.certificate, f"{fault}; {error}")
                continue
            is_behind = leaf.is_elsewhere and fault != _MISSING
            said = f"{fault}; replaced"
            yield Change(leaf.certificate, f"{said}; {advise_export(leaf.name)}" if is_behind else said)
        elif trim_keys(leaf.certificate, leaf.key):
            yield Change(leaf.key, "a replacement was interrupted; completed")
    yield from _tell_of_left(config, signer)


def _tell_of_left(config: ClusterConfig, signer: x509.Certificate | None) -> Iterator[Change]:
    """Report clients that were removed from cluster.yaml, since that alone does not cut them off."""
    known, revoked = {leaf.certificate for leaf in list_leaves(config)}, read_revoked(config.folder)
    for path in sorted(config.folder.certs.glob("client/*.crt")):
        certificate = load_certificate(path)
        if path in known or certificate is None or signer is None or not is_issued_by(certificate, signer):
            continue
        if _begins(certificate) >= revoked.get(Identity(config.name, PeerKind.CLIENT, path.stem), 0):
            advice = f"`cluster certs revoke client/{path.stem}` cuts it off"
            yield Change(path, f"is still accepted, although cluster.yaml has no such client: {advice}")


def ensure_token_key(folder: ClusterFolder) -> Iterator[Change]:
    """Create the key that signs tokens if there is no usable one; a running gateway reloads it."""
    if not _is_key(folder.token_key):
        why = "does not hold a P-256 key" if folder.token_key.exists() else _MISSING
        atomic_write(folder.token_key, key_pem(new_key()))
        yield Change(folder.token_key, f"{why}; replaced")


def _close_to_others(folder: ClusterFolder) -> Iterator[Change]:
    """Remove other users' access to private files."""
    for path in (folder.certs, *sorted(folder.certs.rglob("*"))):
        # Any other file may hold a key, such as next.pem, the authority that takes over.
        wanted = 0o700 if path.is_dir() else 0o644 if path.suffix in (".crt", ".json") else 0o600
        if path.stat().st_mode & 0o777 & ~wanted:
            path.chmod(wanted)
            yield Change(path, "could be read by others; access removed")


def make_leaf(leaf: Leaf, authority: Authority) -> x509.Certificate:
    """Create a certificate with a new key, replacing the files that are there.

    Raises `ClockBehind` if it would become valid only much later, because the clock was
    ahead at the last revocation.
    """
    key = new_key()
    old = load_certificate(leaf.certificate)
    # A certificate that is not valid yet was dated by a clock that was ahead, so the new one need not follow it.
    after = _begins(old) + 1 if old and _begins(old) <= time.time() else 0
    begins = choose_beginning(leaf.revoked_before, after)
    wait_s = begins.timestamp() - time.time()
    if wait_s > _WAIT_S_MAX:
        raise ClockBehind(
            f"{leaf.identity.path} was revoked as of {begins:%Y-%m-%d %H:%M} UTC, and cannot get a new certificate"
            f" before then: {advise_on_clock('ca.crt and revoked.json in certs/ca')}"
        )
    # Only needed if the predecessor was revoked within the same second.
    time.sleep(max(0.0, wait_s))
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, leaf.name)])
    issuer_key = x509.AuthorityKeyIdentifier.from_issuer_public_key(authority.key.public_key())
    builder = (
        start_certificate((subject, authority.certificate.subject), key.public_key(), begins, LEAF_LIFE)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(key_usage(signs_certificates=False), critical=True)
        .add_extension(_uses(leaf), critical=False)
        .add_extension(issuer_key, critical=False)
        .add_extension(_names(leaf, leaf.revoked_before, int(begins.timestamp())), critical=False)
    )
    certificate = builder.sign(authority.key, hashes.SHA256())
    write_pair(leaf.certificate, leaf.key, certificate, key)
    return certificate


def _begins(certificate: x509.Certificate) -> int:
    return int(certificate.not_valid_before_utc.timestamp())


def _names(leaf: Leaf, *since: int) -> x509.SubjectAlternativeName:
    """Return the names that a certificate is valid for, with one more for each time in ``since``.

    Callers demand the name of the last revocation (`reissued_name`). The certificate's own start time gives
    another name, which they will demand once everything older is revoked.
    """
    names: list[x509.GeneralName] = [x509.UniformResourceIdentifier(leaf.identity.uri)]
    own = leaf.identity.tls_name, *(reissued_name(leaf.identity, moment) for moment in since if moment)
    for host in dict.fromkeys((*own, *leaf.hosts)):
        try:
            names.append(x509.IPAddress(ip_address(host)))
        except ValueError:
            names.append(x509.DNSName(host))
    return x509.SubjectAlternativeName(names)


def _uses(leaf: Leaf) -> x509.ExtendedKeyUsage:
    server = [ExtendedKeyUsageOID.SERVER_AUTH] if leaf.is_node else []
    return x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH, *server])


# -- looked at ----------------------------------------------------------------------


def find_ends(folder: ClusterFolder) -> dict[str, str]:
    """Return the expiry of each certificate on disk by its name, in RFC 3339."""
    found = {path.stem: load_certificate(path) for path in folder.certs.glob("*/*.crt")}
    return {
        name: certificate.not_valid_after_utc.isoformat() for name, certificate in found.items() if certificate
    }


def list_certificates(config: ClusterConfig) -> list[Listed]:
    """Return every certificate of the cluster as it is on disk."""
    authority = find_signer(config.folder)
    fault = find_authority_fault(config)
    if not fault and is_changing(config.folder):
        fault = "is being replaced: `cluster certs rotate --ca` completes that"
    leaves = [
        _list(leaf.name, load_certificate(leaf.certificate), find_fault(leaf, authority))
        for leaf in list_leaves(config)
    ]
    return [_list("ca", authority, fault), *leaves]


def find_fault(leaf: Leaf, authority: x509.Certificate | None, *, renewed_before: timedelta = timedelta()) -> str:
    """Return why a certificate cannot be used; empty if it can.

    With ``renewed_before`` also return why a usable one should be replaced if possible.
    """
    certificate = load_certificate(leaf.certificate)
    if _is_revoked(leaf, certificate):
        return REVOKED
    fault = _find_file_fault(leaf)
    if fault or certificate is None:
        return fault
    if authority is None or not is_issued_by(certificate, authority):
        return "was not signed by this cluster's authority"
    needed = set(_names(leaf, leaf.revoked_before or _begins(certificate)))
    names = set(find_extension(certificate, x509.SubjectAlternativeName) or ())
    if not needed <= names or find_uri(certificate) != leaf.identity.uri:
        return "was made for another name or address"
    constraints = find_extension(certificate, x509.BasicConstraints)
    if find_extension(certificate, x509.ExtendedKeyUsage) != _uses(leaf) or constraints is None or constraints.ca:
        return "was made for another use"
    time_fault = find_time_fault(certificate, renewed_before)
    foreign = [name for name in names - needed if not str(name.value).endswith(f".{leaf.identity.tls_name}")]
    has_excess = leaf.is_node and bool(foreign)
    return time_fault or ("was valid for more names than it needs" if renewed_before and has_excess else "")


def _is_revoked(leaf: Leaf, certificate: x509.Certificate | None) -> bool:
    """Return whether its holder was revoked and not readmitted, also if the files were deleted since.

    The gateway and the operator are never without a successor, so a file that they lack is lost.
    """
    if certificate is None:
        return leaf.revoked_before > 0 and leaf.identity.kind in (PeerKind.BANK, PeerKind.CLIENT)
    return _begins(certificate) < leaf.revoked_before


def _find_file_fault(leaf: Leaf) -> str:
    """Return what is wrong with the files of a certificate and its key."""
    if not leaf.certificate.exists():
        return _MISSING
    if not leaf.key.exists():
        return "its key is missing"
    certificate = load_certificate(leaf.certificate)
    if certificate is None or not load_keys(leaf.key):
        return f"{(leaf.certificate if certificate is None else leaf.key).name} could not be read"
    return "" if find_key(leaf.key, certificate) else "does not match its key"


def _list(name: str, certificate: x509.Certificate | None, fault: str) -> Listed:
    if certificate is None:
        return Listed(name, "", "", None, 0, fault)
    days_left = (certificate.not_valid_after_utc - datetime.now(UTC)).days
    serial = f"{certificate.serial_number:x}"
    return Listed(name, find_uri(certificate), serial, certificate.not_valid_after_utc, days_left, fault)


def _is_key(path: Path) -> bool:
    return any(isinstance(key.curve, ec.SECP256R1) for key in load_keys(path)[:1])
