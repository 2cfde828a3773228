"""Finds the keys for a recovery, and rebuilds certs/ on a new machine.

Up to three sources of different ages describe the certificates:

    the key file     has the keys and certificates as of the last `cluster keys save` (`orchestrator.pki.key_file`)
    the backup       has the certificates, signing requests and revocations of its time, but no private keys
    the commit log   has a record of the trusted CAs and the revocations (`nodes.security.trust_record`)

A certificate or a CA that any of them has withdrawn stays withdrawn, so it does not matter which is the newest.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from nodes.common.errors import CommandError
from nodes.common.files import atomic_write
from nodes.core.process_names import GATEWAY
from nodes.recovery.replay import Heads
from nodes.security.hmac_keys import decode_hmac_key, fingerprint
from nodes.security.revocation_list import covers, merge
from nodes.security.trust_record import TRUST_RECORD_NAME, TrustRecord
from orchestrator.config.paths import ClusterFolder
from orchestrator.config.topology import ClusterConfig
from orchestrator.pki.authority import install_new_authority, load_trusted
from orchestrator.pki.certificates import (
    LeafSpec,
    ensure_certificates,
    ensure_token_key,
    is_leaf_revoked,
    list_leaves,
)
from orchestrator.pki.hmac_keys import read_hmac_key, write_hmac_key
from orchestrator.pki.issued_keys import copy_record
from orchestrator.pki.key_file import RELATIVE, Files, read_key_file
from orchestrator.pki.revocation import known_revocations, read_logged_trust, write_revocations
from orchestrator.pki.x509 import load_certificate, valid_from


@dataclass(frozen=True, repr=False)
class Keys:
    """The keys that verify backups and the commit log. A key is None if it was lost or has never existed."""

    backup: bytes | None
    commit_log: bytes | None
    cluster_id: str = ""
    saved: Files = field(default_factory=dict)
    """The contents of the key file, if one was given."""


# The keys that verify backups and the commit log


def find_keys(folder: ClusterFolder, keys_file: Path | None) -> Keys:
    """Return the keys in ``keys_file``, or else those in ``folder``. Changes nothing.

    Raises `CommandError` if the file is damaged or belongs to another cluster.
    """
    commit_log, own_id = read_hmac_key(folder, folder.commit_log_key), folder.read_cluster_id()
    if keys_file is None:
        return Keys(read_hmac_key(folder, folder.backup_key), commit_log, own_id)
    saved = read_key_file(keys_file)
    cluster_id = saved[RELATIVE.cluster_id].decode(errors="replace").strip()
    if own_id not in ("", cluster_id):
        raise CommandError(
            f"{keys_file} belongs to another cluster than {folder.certs}: specify this cluster's key file, or run"
            " the command in an empty directory"
        )
    # An old backup needs the key of its time, but the gateway rewrites the log whenever its key changes.
    commit_log = commit_log or decode_hmac_key(saved[RELATIVE.commit_log_key])
    return Keys(decode_hmac_key(saved[RELATIVE.backup_key]), commit_log, cluster_id, saved)


def install_hmac_keys(
    folder: ClusterFolder, target: ClusterFolder, keys: Keys, *, unauthenticated: bool
) -> Iterator[str]:
    """Give ``target`` the HMAC keys of ``folder``, taking lost ones from ``keys``. Yields notes for the operator.

    A key that has been replaced since it was saved is never put back, because it may have been stolen.
    """
    for name, saved in ((RELATIVE.commit_log_key, keys.commit_log), (RELATIVE.backup_key, keys.backup)):
        key = read_hmac_key(folder, folder.root / name)
        if key and target == folder:
            continue
        fingerprint_file = folder.fingerprint(name)  # It identifies the current key, even if that key is lost.
        if not key and saved and not _is_key_replaced(saved, fingerprint_file):
            key = saved
        if not key and fingerprint_file.exists() and not unauthenticated:
            raise CommandError(
                f"{folder.root / name} is missing or damaged: specify the newest key file with --keys, or pass"
                " --unauthenticated to continue with a new key"
            )
        write_hmac_key(target, target.root / name, key)
        if not key:
            yield f"{name} is new: run `cluster keys save FILE.gpg`, and take a new backup."


def _is_key_replaced(key: bytes, fingerprint_file: Path) -> bool:
    return fingerprint_file.exists() and fingerprint(key).encode() not in fingerprint_file.read_bytes()


# The revocations in the commit log


def learn_logged_revocations(config: ClusterConfig, keys: Keys) -> None:
    """Add the commit logs' revocations to a surviving certs/, which may be an old copy. Raises OSError."""
    if not keys.commit_log:
        return
    for record in read_logged_trust([log.folder for log in config.commit_logs()], keys.commit_log):
        known = known_revocations(config.folder)
        if not covers(known, record.revoked):
            write_revocations(config.folder, merge([known, record.revoked]))
            _discard_revoked_essentials(config)


def find_lost_revocations(folder: ClusterFolder, keys: Keys, heads: Heads) -> list[str]:
    """Return a sentence if the head files show that the certs/ in ``folder`` would revive a certificate."""
    lists = [known_revocations(folder)]
    if keys.commit_log:  # A dry run has not added the logs' revocations to ``folder``.
        records = read_logged_trust([log.folder for log in heads.locations], keys.commit_log)
        lists += [record.revoked for record in records]
    if TrustRecord(load_trusted(folder), merge(lists)).version >= heads.trust_version:
        return []
    return [
        "The gateway had revoked a certificate or replaced a CA that would be valid again, because certs/ is out"
        f" of date, or the commit log's file `{TRUST_RECORD_NAME}` was deleted or replaced: repeat those"
        " revocations, or run `cluster certs rotate --ca`, before `cluster up`."
    ]


# Rebuilding certs/ from the three sources


def update_certificates(
    config: ClusterConfig, backup: ClusterFolder, records: Sequence[TrustRecord], *, unauthenticated: bool
) -> Iterator[str]:
    """Bring the key file's certs/, if any, up to date. Yields notes for the operator.

    ``config.folder`` contains the files from the key file, ``backup`` contains the public files of the backup, and
    ``records`` come from the commit logs. A saved CA that has been replaced since is never used.
    Raises `CommandError` if no keys were saved, unless ``unauthenticated`` allows new ones.
    """
    folder = config.folder
    saved = _read_trust(folder)
    sources = [*records, saved, _read_trust(backup)]

    write_revocations(folder, merge(source.revoked for source in sources))
    copy_record(backup, folder)

    if not saved.authorities and not unauthenticated:
        raise CommandError(
            "backups contain no keys: specify the newest file from `cluster keys save` with --keys. If you"
            " have no such file, pass --unauthenticated to create a new CA"
        )
    is_ca_replaced = any(source.has_replaced(ca) for ca in saved.authorities for source in sources)
    if is_ca_replaced:
        yield (
            "The CA was replaced after these keys were saved. If you have a newer key file, delete certs/, and"
            " repeat this command with that file."
        )
    needs_new_ca = is_ca_replaced or not saved.authorities
    if needs_new_ca:
        install_new_authority(config)
        yield "The CA is new: export all remote nodes again, and give every client its new certificate."

    for leaf in list_leaves(config):
        # The CA certifies the key in a signing request, so a forged request would give its author an identity.
        _adopt_from_backup(leaf, backup, trusts_request=not unauthenticated)
    _discard_revoked_essentials(config)
    yield from _issue_missing(config, is_ca_new=needs_new_ca)


def _read_trust(folder: ClusterFolder) -> TrustRecord:
    return TrustRecord(load_trusted(folder), known_revocations(folder))


def _adopt_from_backup(leaf: LeafSpec, backup: ClusterFolder, *, trusts_request: bool) -> None:
    """Replace the saved certificate of ``leaf`` with a later one from the backup, if the saved key is obsolete.

    The key is obsolete in two cases. If the backup has a signing request, the owner keeps its key on its own host.
    If the saved certificate is revoked, the later one shows that its owner was readmitted, and `_issue_missing`
    then gives it a new key.
    """
    certificate, request = backup.certificate(leaf.name), backup.signing_request(leaf.name)
    has_request = trusts_request and request.exists()
    if _supersedes(certificate, leaf) and (has_request or is_leaf_revoked(leaf)):
        leaf.key.unlink(missing_ok=True)
        leaf.request.unlink(missing_ok=True)
        atomic_write(leaf.certificate, certificate.read_bytes())
        if has_request:
            atomic_write(leaf.request, request.read_bytes())


def _supersedes(certificate: Path, leaf: LeafSpec) -> bool:
    """Return whether ``certificate`` exists, is not revoked, and is newer than the saved one of ``leaf``."""
    saved, candidate = load_certificate(leaf.certificate), load_certificate(certificate)
    if candidate is None or valid_from(candidate) < leaf.revoked_before:
        return False
    return saved is None or valid_from(candidate) > valid_from(saved)


def _issue_missing(config: ClusterConfig, *, is_ca_new: bool) -> Iterator[str]:
    """Create the keys and certificates that are missing or unusable. Yields notes for the operator."""
    list(ensure_token_key(config.folder))
    revoked = [leaf.certificate for leaf in list_leaves(config) if is_leaf_revoked(leaf)]
    try:
        for change in ensure_certificates(config):
            if not is_ca_new or change.path in revoked:  # The note about a new CA covers all the others.
                yield f"certificates: {change}"
    except CommandError as error:  # The CA's key is offline. The databases can be recovered without it.
        yield f"Before `cluster up`: {str(error).replace(f'{config.folder.root}/', '')}"


def _discard_revoked_essentials(config: ClusterConfig) -> None:
    """Have a revoked certificate of the gateway or the operator issued again, because the cluster needs both."""
    for leaf in list_leaves(config):
        if leaf.name in (GATEWAY, "operator") and is_leaf_revoked(leaf):
            leaf.certificate.unlink()
