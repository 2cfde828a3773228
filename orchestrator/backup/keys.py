"""Finds the keys for a recovery, and rebuilds certs/ on a new machine.

Up to three sources of different ages describe the certificates: the key file (`orchestrator.pki.key_file`), the
public files in the backup, and the record next to the commit log (`nodes.security.trust_record`). A certificate or
a CA that any of them has withdrawn stays withdrawn, so it does not matter which source is the newest.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from cryptography import x509

from nodes.common.errors import CommandError
from nodes.common.files import atomic_write
from nodes.core.process_names import GATEWAY
from nodes.recovery.replay import Heads
from nodes.security.hmac_keys import decode_hmac_key, fingerprint
from nodes.security.revocation_list import covers, merge
from nodes.security.trust_record import TRUST_RECORD_NAME, TrustRecord, read_trust_records
from orchestrator.config.paths import ClusterFolder
from orchestrator.config.topology import ClusterConfig
from orchestrator.pki.authority import install_new_authority, load_trusted
from orchestrator.pki.certificates import ensure_certificates, ensure_token_key, is_leaf_revoked, list_leaves
from orchestrator.pki.hmac_keys import read_hmac_key, write_hmac_key
from orchestrator.pki.issued_keys import copy_record
from orchestrator.pki.key_file import RELATIVE, Files, read_key_file
from orchestrator.pki.revocation import known_revocations, write_revocations
from orchestrator.pki.x509 import load_certificate, valid_from


@dataclass(frozen=True, repr=False)
class Keys:
    """The keys that verify backups and the commit log. A key is None if it was lost or has never existed."""

    backup: bytes | None
    commit_log: bytes | None
    cluster_id: str = ""
    saved: Files = field(default_factory=dict)
    """The contents of the key file, if one was given."""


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
        key, record = read_hmac_key(folder, folder.root / name), folder.fingerprint(name)
        if key and target == folder:
            continue
        if not key and saved and (not record.exists() or fingerprint(saved).encode() in record.read_bytes()):
            key = saved
        if not key and record.exists() and not unauthenticated:
            raise CommandError(
                f"{folder.root / name} is missing or damaged: specify the newest key file with --keys, or pass"
                " --unauthenticated to continue with a new key"
            )
        write_hmac_key(target, target.root / name, key)
        if not key:
            yield f"{name} is new: run `cluster keys save FILE`, and take a new backup."


def learn_logged_revocations(config: ClusterConfig, keys: Keys) -> None:
    """Add the commit logs' revocations to a surviving certs/, which may be an old copy."""
    for log in config.commit_logs() if keys.commit_log else ():
        with suppress(CommandError, OSError):  # A recovery must remain possible without the log's disk.
            for record in read_trust_records([log.folder], keys.commit_log, unauthenticated=False):
                if not covers(known := known_revocations(config.folder), record.revoked):
                    write_revocations(config.folder, merge([known, record.revoked]))
                    _discard_revoked_essentials(config)


def find_lost_revocations(folder: ClusterFolder, keys: Keys, heads: Heads) -> list[str]:
    """Return a sentence if the head files show that the certs/ in ``folder`` would revive a certificate."""
    lists = [known_revocations(folder)]
    for log in heads.locations if keys.commit_log else ():  # A dry run has not added these to ``folder``.
        with suppress(CommandError, OSError):
            lists += [
                record.revoked
                for record in read_trust_records([log.folder], keys.commit_log, unauthenticated=False)
            ]
    if TrustRecord(load_trusted(folder), merge(lists)).version >= heads.trust_version:
        return []
    return [
        "The gateway had revoked a certificate or replaced a CA that would be valid again, because certs/ is out"
        f" of date, or the commit log's file `{TRUST_RECORD_NAME}` was deleted or replaced: repeat those"
        " revocations, or run `cluster certs rotate --ca`, before `cluster up`."
    ]


def update_certificates(
    config: ClusterConfig, backup: ClusterFolder, records: Sequence[TrustRecord], *, unauthenticated: bool
) -> Iterator[str]:
    """Bring the saved certs/ in ``config.folder``, if any, up to date. Yields notes for the operator.

    ``backup`` contains the public files of the backup. A saved CA that has been replaced since is never used.
    Raises `CommandError` if no keys were saved, unless ``unauthenticated`` allows new ones.
    """
    folder, trusted = config.folder, load_trusted(config.folder)
    records = [*records, *(TrustRecord(load_trusted(each), known_revocations(each)) for each in (folder, backup))]
    write_revocations(folder, merge(record.revoked for record in records))
    copy_record(backup, folder)
    needs_authority = not trusted or any(_is_replaced(ca, record) for ca in trusted for record in records)
    if needs_authority:
        if trusted:
            yield (
                "The CA was replaced after these keys were saved. If you have a newer key file, delete certs/, and"
                " repeat this command with that file."
            )
        elif not unauthenticated:
            raise CommandError(
                "backups contain no keys: specify the newest file from `cluster keys save` with --keys. If you"
                " have no such file, pass --unauthenticated to create a new CA"
            )
        install_new_authority(config)
        yield "The CA is new: export all remote nodes again, and give every client its new certificate."
    # The CA certifies the key in a signing request, so a forged request would give its author an identity.
    _adopt_later_leaves(config, backup, with_requests=not unauthenticated)
    list(ensure_token_key(folder))
    revoked = [leaf.certificate for leaf in list_leaves(config) if is_leaf_revoked(leaf)]
    try:
        for change in ensure_certificates(config):
            if not needs_authority or change.path in revoked:
                yield f"certificates: {change}"
    except CommandError as error:  # The CA's key is offline. The databases can be recovered without it.
        yield f"Before `cluster up`: {str(error).replace(f'{folder.root}/', '')}"


def _is_replaced(ca: x509.Certificate, record: TrustRecord) -> bool:
    return ca not in record.authorities and any(
        valid_from(other) >= valid_from(ca) for other in record.authorities
    )


def _adopt_later_leaves(config: ClusterConfig, backup: ClusterFolder, *, with_requests: bool) -> None:
    """Use the backup's certificate where the saved one is obsolete. A certificate without a key is then reissued.

    The later certificate shows whether a revoked bank or client has been readmitted.
    """
    for leaf in list_leaves(config):
        saved, later = load_certificate(leaf.certificate), load_certificate(backup.certificate(leaf.name))
        request = backup.signing_request(leaf.name)
        has_request = with_requests and request.exists()
        is_newer = later and valid_from(later) >= max(leaf.revoked_before, valid_from(saved) + 1 if saved else 0)
        if is_newer and (has_request or is_leaf_revoked(leaf)):
            leaf.key.unlink(missing_ok=True)
            leaf.request.unlink(missing_ok=True)
            atomic_write(leaf.certificate, backup.certificate(leaf.name).read_bytes())
            if has_request:
                atomic_write(leaf.request, request.read_bytes())
    _discard_revoked_essentials(config)


def _discard_revoked_essentials(config: ClusterConfig) -> None:
    """Have a revoked certificate of the gateway or the operator issued again, because the cluster needs both."""
    for leaf in list_leaves(config):
        if leaf.name in (GATEWAY, "operator") and is_leaf_revoked(leaf):
            leaf.certificate.unlink()
