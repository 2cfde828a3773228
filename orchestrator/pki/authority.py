"""The cluster's certificate authority: which one signs, which are trusted, and how one replaces another.

``ca/ca.crt`` holds every trusted authority. ``ca/ca.key`` is the key of the one that signs, identified by the
certificate that the key matches. During a replacement both authorities are trusted, and the next one waits in
``ca/next.pem``, key and certificate in one file:

    ==================  =============  ============  ==========================================
    trusted (ca.crt)    signs (ca.key) next.pem      the next step
    ==================  =============  ============  ==========================================
    old                 old            -             no replacement is in progress
    old                 old            new           `trust_next`
    old, new            old            new           once every node trusts both: `promote_next`
    old, new            new            (new)         once every leaf is signed by new: `drop_old`
    new                 new            -             done
    ==================  =============  ============  ==========================================

Each step replaces one file, so a crash always leaves one of these rows, and the next run continues from it
(`orchestrator.pki.rotation`, or `up`).
"""

from datetime import UTC, datetime, timedelta
from typing import NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from nodes.common.failpoints import failpoint
from orchestrator.config.config import ClusterConfig
from orchestrator.config.files import atomic_write
from orchestrator.config.folder import ClusterFolder
from orchestrator.output.errors import CommandError
from orchestrator.pki.pem import (
    Key,
    certificate_pem,
    find_extension,
    find_key,
    key_pem,
    load_certificate,
    load_certificates,
    load_keys,
    new_key,
)

AUTHORITY_LIFE = timedelta(days=3650)
_CLOCKS_DIFFER_BY = timedelta(minutes=5)


class ClockBehind(CommandError):
    """The clock of this machine is behind the start of a certificate's validity."""


class Authority(NamedTuple):
    """An authority that can sign."""

    certificate: x509.Certificate
    key: Key


def authority_name(config: ClusterConfig) -> x509.Name:
    """Return the common name of all authorities of the cluster; their keys tell them apart."""
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"CA {config.name}"[:64])])


def make_authority(config: ClusterConfig) -> Authority:
    """Create an authority in memory; nothing is written yet."""
    key = new_key()
    name = authority_name(config)
    builder = (
        start_certificate((name, name), key.public_key(), choose_beginning(), AUTHORITY_LIFE)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(key_usage(signs_certificates=True), critical=True)
    )
    return Authority(builder.sign(key, hashes.SHA256()), key)


def load_trusted(folder: ClusterFolder) -> list[x509.Certificate]:
    """Return every trusted authority."""
    return load_certificates(folder.ca_certificate)


def load_authority(folder: ClusterFolder) -> Authority | None:
    """Return the authority that signs; None if the files do not hold one."""
    for certificate in load_trusted(folder):
        key = find_key(folder.ca_key, certificate)
        if key is not None:
            return Authority(certificate, key)
    return None


def find_signer(folder: ClusterFolder) -> x509.Certificate | None:
    """Return the certificate of the signing authority, wherever its key is; None if it cannot be read."""
    authority = load_authority(folder)
    return authority.certificate if authority else load_certificate(folder.ca_certificate)


def require_key(folder: ClusterFolder, signed: str) -> Authority:
    """Return the authority that signs; raises `CommandError`, naming what was to be ``signed``.

    Never create another in its place: the key may be kept elsewhere, and everyone with certificates of this
    authority on other machines would be cut off.
    """
    authority = load_authority(folder)
    if authority is None:
        wrong = "put it back"
        fault = "cannot be read" if folder.ca_key.exists() else "is missing"
        if load_keys(folder.ca_key):
            fault, wrong = f"does not match {folder.ca_certificate.name}", "put back the one that was replaced"
        raise CommandError(
            f"{folder.ca_key}, the authority's key, {fault}, and is needed for {signed}: {wrong};"
            f" if it is lost, delete {folder.ca_certificate}, and `cluster up` creates another authority,"
            " which cuts off everyone with certificates of this one on other machines"
        )
    return authority


def require_begun(folder: ClusterFolder) -> None:
    """Raise `CommandError` if the signing authority is not valid yet.

    It is not replaced, which would cut off everyone with its certificates on other machines. A machine whose
    clock is wrong may correct it a moment later.
    """
    if late := _explain_late(folder):
        raise ClockBehind(late)


def _explain_late(folder: ClusterFolder) -> str:
    """Return what to do about an authority that is not valid yet; empty if it is valid."""
    certificate = find_signer(folder)
    if certificate is None or certificate.not_valid_before_utc <= datetime.now(UTC):
        return ""
    begins = f"{certificate.not_valid_before_utc:%Y-%m-%d %H:%M} UTC"
    return f"{folder.ca_certificate} is not valid before {begins}: {advise_on_clock(f'{folder.ca_certificate}')}"


def advise_on_clock(files: str) -> str:
    """Return what to do about ``files`` that are not valid yet, perhaps because a fast clock dated them."""
    return (
        f"check this machine's clock; if it is right now, `cluster down`, delete {files}, and run `cluster up`,"
        " which creates another authority and cuts off everyone with certificates of this one on other machines"
    )


def write_authority(folder: ClusterFolder, authority: Authority) -> None:
    """Install a new authority in place of the one that signs."""
    # Remove the certificate first: beside a key that does not match it would never be replaced after a crash.
    folder.ca_certificate.unlink(missing_ok=True)
    atomic_write(folder.ca_key, key_pem(authority.key))
    failpoint("up.certificates.after-ca-key")
    atomic_write(folder.ca_certificate, certificate_pem(authority.certificate), mode=0o644)


def load_next(folder: ClusterFolder) -> Authority | None:
    """Return the authority that is to take over, if any."""
    certificate = load_certificate(folder.next_authority)
    key = find_key(folder.next_authority, certificate) if certificate else None
    return Authority(certificate, key) if certificate and key else None


def is_changing(folder: ClusterFolder) -> bool:
    """Return whether one authority is replacing another."""
    return folder.next_authority.exists() or len(load_trusted(folder)) > 1


def begin_change(config: ClusterConfig) -> None:
    """Create the next authority, unless one is waiting already."""
    if load_next(config.folder) is None:
        authority = make_authority(config)
        atomic_write(config.folder.next_authority, key_pem(authority.key) + certificate_pem(authority.certificate))


def trust_next(folder: ClusterFolder) -> None:
    """Trust the next authority in addition to the one that signs."""
    trusted, coming = load_trusted(folder), load_next(folder)
    if coming is not None and coming.certificate not in trusted:
        atomic_write(folder.ca_certificate, certificate_pem(*trusted, coming.certificate), mode=0o644)


def promote_next(folder: ClusterFolder) -> None:
    """Let the next authority sign; every node must already trust it."""
    coming = load_next(folder)
    if coming is not None:
        assert coming.certificate in load_trusted(folder), "what signs must be trusted before"
        atomic_write(folder.ca_key, key_pem(coming.key))
    folder.next_authority.unlink(missing_ok=True)


def drop_old(folder: ClusterFolder) -> bool:
    """Trust only the authority that signs; return whether there was another. No certificate in use may need it."""
    signs = load_authority(folder)
    if signs is None or load_trusted(folder) == [signs.certificate]:
        return False
    atomic_write(folder.ca_certificate, certificate_pem(signs.certificate), mode=0o644)
    return True


def find_authority_fault(config: ClusterConfig, *, renewed_before: timedelta = timedelta()) -> str:
    """Return why the authority's certificate cannot be used; empty if it can.

    Its key is needed only for signing, so it may be missing.
    """
    if not config.folder.ca_certificate.exists():
        return "missing"
    certificate = find_signer(config.folder)
    if certificate is None:
        return "could not be read"
    constraints = find_extension(certificate, x509.BasicConstraints)
    if constraints is None or not constraints.ca:
        return "is not a certificate authority"
    if certificate.subject != authority_name(config):
        return "was made for a cluster with another name"
    return find_time_fault(certificate, renewed_before)


def explain_broken(folder: ClusterFolder, fault: str) -> str:
    """Return what to do about a faulty authority while nodes run, since they may not trust a new one yet."""
    return _explain_late(folder) or (
        f"the authority {folder.ca_certificate} cannot be used ({fault}): put back a copy, such as the one in each"
        " backup; without a copy, `cluster down`, then `cluster up` creates another"
    )


# -- certificates in general ----------------------------------------------------------


def choose_beginning(*not_before: int) -> datetime:
    """Return when a validity period starts: early enough for slow clocks, but never before ``not_before``."""
    begins = int((datetime.now(UTC) - _CLOCKS_DIFFER_BY).timestamp())
    return datetime.fromtimestamp(max(begins, *not_before, 0), UTC)


def start_certificate(
    names: tuple[x509.Name, x509.Name], key: ec.EllipticCurvePublicKey, begins: datetime, life: timedelta
) -> x509.CertificateBuilder:
    """Return a certificate builder; ``names`` are those of the subject and the issuer."""
    subject, issuer = names
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(begins)
        .not_valid_after(datetime.now(UTC) + life)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def key_usage(*, signs_certificates: bool) -> x509.KeyUsage:
    """Return the usage of a key: signing certificates, or TLS handshakes."""
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def find_time_fault(certificate: x509.Certificate, renewed_before: timedelta) -> str:
    """Return why a certificate is not valid now or soon will not be; empty if neither."""
    now, ends = datetime.now(UTC), certificate.not_valid_after_utc
    if ends < now:
        return f"expired on {ends:%Y-%m-%d}"
    if ends < now + renewed_before:
        return f"expires on {ends:%Y-%m-%d}"
    starts = certificate.not_valid_before_utc
    return f"is not valid before {starts:%Y-%m-%d}" if starts > now else ""
