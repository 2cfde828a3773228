"""The cluster's certificate authority (CA): its files, and the states of a CA rotation.

``ca/ca.crt`` contains every trusted CA. ``ca/ca.key`` is the key of the CA that signs, and may be kept offline
until something must be signed. During a rotation, ``ca/next.pem`` contains the key and certificate of the new CA:

    ==================  =============  ============  ==========================================
    trusted (ca.crt)    signs (ca.key) next.pem      next step
    ==================  =============  ============  ==========================================
    old                 old            -             `stage_next`
    old                 old            new           `trust_next`
    old, new            old            new           once every node trusts both: `promote_next`
    old, new            new            (new)         once new has signed every leaf: `drop_old`
    new                 new            -             done
    ==================  =============  ============  ==========================================

Each step replaces one file, so a crash leaves one of these states, and the next run continues from it.
"""

from datetime import UTC, datetime, timedelta

from cryptography import x509

from nodes.common.errors import CommandError
from nodes.common.failpoints import failpoint
from nodes.common.files import atomic_write
from nodes.common.local_time import format_with_offset
from nodes.security.private_keys import key_pem
from orchestrator.config.paths import ClusterFolder
from orchestrator.config.topology import ClusterConfig
from orchestrator.pki.x509 import (
    BACKDATE,
    KeyPair,
    Validity,
    certificate_pem,
    create_ca,
    diagnose_validity,
    distinguished_name,
    load_certificate,
    load_certificates,
    load_pair,
)

AUTHORITY_LIFETIME = timedelta(days=3650)
_NEW_CA = (
    "to create a new authority, which locks out every host that still uses a certificate from the old authority"
)


def load_trusted(folder: ClusterFolder) -> list[x509.Certificate]:
    """Return every trusted CA."""
    return load_certificates(folder.ca_certificate)


def load_authority(folder: ClusterFolder) -> KeyPair | None:
    """Return the signing CA's certificate and key, or None if either is missing."""
    return load_pair(folder.ca_certificate, folder.ca_key)


def load_signing_certificate(folder: ClusterFolder) -> x509.Certificate | None:
    """Return the certificate of the signing CA, even if its key is offline."""
    authority = load_authority(folder)
    return authority.certificate if authority else load_certificate(folder.ca_certificate)


def install_new_authority(config: ClusterConfig) -> None:
    """Create a CA and trust only it, which invalidates every existing certificate."""
    folder, authority = config.folder, _create_authority(config)
    folder.next_authority.unlink(missing_ok=True)
    # Delete the certificate first. After a crash, a certificate without its key would look like an offline CA.
    folder.ca_certificate.unlink(missing_ok=True)
    atomic_write(folder.ca_key, key_pem(authority.key))
    failpoint("up.certificates.after-ca-key")
    _write_trusted(folder, authority.certificate)


def _subject(config: ClusterConfig) -> x509.Name:
    return distinguished_name(f"CA {config.name}")


def _create_authority(config: ClusterConfig) -> KeyPair:
    now = datetime.now(UTC)
    return create_ca(_subject(config), Validity(now - BACKDATE, now + AUTHORITY_LIFETIME))


def _write_trusted(folder: ClusterFolder, *certificates: x509.Certificate) -> None:
    atomic_write(folder.ca_certificate, certificate_pem(*certificates), mode=0o644)


# Checks


def diagnose_authority(config: ClusterConfig, *, margin: timedelta = timedelta()) -> str | None:
    """Return why the CA's certificate is unusable or expires within ``margin``, or None if it is fine."""
    if not config.folder.ca_certificate.exists():
        return "missing"
    certificate = load_signing_certificate(config.folder)
    if certificate is None:
        return "could not be read"
    if certificate.subject != _subject(config):
        return "was issued for a cluster with another name"
    return diagnose_validity(certificate, margin)


def explain_unusable_authority(folder: ClusterFolder, problem: str) -> str:
    """Return the message for a ``problem`` with the CA while nodes are running and would not trust a new CA."""
    return (
        f"the authority {folder.ca_certificate} cannot be used ({problem}): restore the file from a copy, such as"
        " a backup. If the clock is correct and you have no copy, run `cluster down` and then `cluster up` to"
        " create a new authority"
    )


def require_usable_authority(config: ClusterConfig) -> None:
    """Raise `CommandError` unless the CA's certificate is usable. Its key may be offline."""
    if problem := diagnose_authority(config):
        raise CommandError(explain_unusable_authority(config.folder, problem))


def require_not_postdated(folder: ClusterFolder) -> None:
    """Raise `CommandError` if the CA is not valid yet. Such a CA is not replaced, as the clock may be wrong."""
    certificate = load_signing_certificate(folder)
    if certificate is not None and certificate.not_valid_before_utc > datetime.now(UTC):
        start = format_with_offset(certificate.not_valid_before_utc)
        raise CommandError(
            f"{folder.ca_certificate} is not valid before {start}: check this machine's clock. If the clock is"
            f" correct, delete that file and run `cluster up` {_NEW_CA}"
        )


def require_signing_key(folder: ClusterFolder, purpose: str) -> KeyPair:
    """Return the signing CA with its key, or raise a `CommandError` saying that ``purpose`` needs the key.

    A missing key never causes a new CA to be created, because the key may be offline.
    """
    authority = load_authority(folder)
    if authority is not None:
        return authority
    if (deployment := folder.read_deployment()) and deployment.is_operator_copy:
        raise CommandError(
            f"the authority's key is needed for {purpose}, and {folder.root} does not have it: run this command"
            " in the cluster's own directory, or bring the key here with `cluster export operator --with-ca-key`"
        )
    raise CommandError(
        f"{folder.ca_key}, the authority's key, is missing or invalid, and is needed for {purpose}: put it back."
        f" If the key is lost, delete {folder.ca_certificate} and run `cluster up` {_NEW_CA}"
    )


def require_signing_ca(config: ClusterConfig) -> KeyPair:
    """Return the signing CA with its key, or raise `CommandError` unless it can issue certificates."""
    require_usable_authority(config)
    return require_signing_key(config.folder, "new certificates")


# Rotation


def is_rotating(folder: ClusterFolder) -> bool:
    """Return whether a CA rotation is incomplete."""
    return folder.next_authority.exists() or len(load_trusted(folder)) > 1


def stage_next(config: ClusterConfig) -> None:
    """Create the next CA, unless it exists."""
    if _load_next(config.folder) is None:
        certificate, key = _create_authority(config)
        atomic_write(config.folder.next_authority, key_pem(key) + certificate_pem(certificate))


def trust_next(folder: ClusterFolder) -> None:
    """Trust the next CA in addition to the current one."""
    trusted, staged = load_trusted(folder), _load_next(folder)
    if staged is not None and staged.certificate not in trusted:
        _write_trusted(folder, *trusted, staged.certificate)


def promote_next(folder: ClusterFolder) -> None:
    """Make the next CA the CA that signs. Every node must already trust it."""
    staged = _load_next(folder)
    if staged is not None:
        assert staged.certificate in load_trusted(folder), "a CA must be trusted before it signs"
        atomic_write(folder.ca_key, key_pem(staged.key))
    folder.next_authority.unlink(missing_ok=True)


def drop_old(folder: ClusterFolder) -> bool:
    """Stop trusting every CA except the signing CA, and return whether there was any other.

    No certificate that is still in use may depend on the dropped CAs.
    """
    authority = load_authority(folder)
    if authority is None or load_trusted(folder) == [authority.certificate]:
        return False
    _write_trusted(folder, authority.certificate)
    return True


def _load_next(folder: ClusterFolder) -> KeyPair | None:
    return load_pair(folder.next_authority, folder.next_authority)
