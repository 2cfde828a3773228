"""Recovers the database of a deployed gateway on that process's own volumes.

There is no cluster directory, so the process's command line locates the database, the commit log and the keys. The
banks are out of reach, and recover from the running gateway afterwards (`nodes.bank.recover`).
"""

import asyncio
import hmac
import time
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain
from pathlib import Path
from tempfile import TemporaryDirectory

from cryptography import x509
from msgspec import DecodeError, Struct, json, msgpack
from msgspec.structs import replace

from interbank.names import PeerKind
from nodes.common.location import LogLocation
from nodes.common.platform import boot_id
from nodes.common.process import DatabaseOptions
from nodes.core.records import GATEWAY
from nodes.core.registry import RegistryChange
from nodes.gateway import main as gateway_main
from nodes.security.certificate_store import CertificateStore
from nodes.security.hmac_keys import decode_hmac_key, load_hmac_key
from nodes.security.revocation_list import covers, merge
from nodes.security.tls import diagnose_certificate
from nodes.security.trust_record import TrustRecord
from nodes.storage import SqliteDatabase, database_at
from nodes.storage.commit_log import Head, read_heads
from nodes.storage.errors import CorruptDatabase
from nodes.storage.interface import Database
from orchestrator.config.lock import file_lock, is_held
from orchestrator.output.errors import CommandError
from orchestrator.pki.revocation import encode_revocations
from orchestrator.recovery.keys import Keys, read_trust_records
from orchestrator.recovery.manifest import Backup, find_backups
from orchestrator.recovery.replay import Heads
from orchestrator.recovery.roll_forward import RecoveryOrder, RecoveryResult, recover_databases
from orchestrator.recovery.survey import State, Step

_REPORT_LIFETIME_S = 3600
"""A report proves nothing once its replica has run again, so a later recovery must not reuse it."""
_EXPORT_AGAIN = "run `cluster export` again, deliver the files, and repeat this job"


class Replicas(Struct, frozen=True):
    """The number of the gateway's processes, and the other processes' logs or reports of their head files."""

    count: int
    logs: Sequence[Path]
    reports: Sequence[str]


def read_backups(path: Path, key_file: Path, order: RecoveryOrder) -> list[Backup]:
    """Return the usable backups in ``path``, which may be empty or missing. Raises OSError if it is unreadable."""
    if not (path.exists() and any(path.iterdir())):
        return []
    key = decode_hmac_key(key_file.read_bytes())
    backups, errors = find_backups(path, key, unauthenticated=order.heads.admits_unauthenticated)
    for error in errors:
        order.announce(f"skipping a backup: {error.cause}")
    return [backup for backup in backups if GATEWAY in backup.manifest.heads]


def recover_gateway(
    arguments: Sequence[str], order: RecoveryOrder, replicas: Replicas, ledgers: Mapping[str, str | Path]
) -> RecoveryResult:
    """Recover the database of the stopped gateway that has these command-line ``arguments``.

    ``order.remote_banks`` lists all banks, and ``ledgers`` gives the URL or the file of those that can be read.
    Raises `CommandError`, `ConfigError`, and the errors of `recover_databases`.
    """
    options = gateway_main.GatewayOptions(**gateway_main.main.make_context(GATEWAY, list(arguments)).params)
    databases = {GATEWAY: database_at(options.location)} | {
        bank: database_at(
            DatabaseOptions(database=place, database_password_file=None, cluster_id=options.cluster_id).location
        )
        for bank, place in ledgers.items()
    }
    _reject_links(databases[GATEWAY], options.audit.parent, options.log_location.folder, *replicas.logs)
    with file_lock(options.audit.with_name("recovery.lock")), TemporaryDirectory(prefix="cluster-") as scratch:
        # The other replicas' second head files are out of reach, and substitutes must not outlive this job.
        logs = [options.log_location, *(LogLocation(folder, Path(scratch)) for folder in replicas.logs)]
        if any(is_held(path) for log in logs for path in log.head_files):
            raise CommandError("the gateway is running: stop it and all of its replicas, and repeat this job")
        databases[GATEWAY].require_free_lease()
        heads = _gather_heads(options, logs, replicas, order)
        _require_current_certificates(options, heads, is_accepted=order.choice is not None)
        order = replace(
            order,
            heads=heads,
            time_zone=options.time_zone,
            remote_banks=[bank for bank in order.remote_banks if bank not in ledgers],
            check_settings=partial(_require_banks, order.remote_banks),
        )
        return asyncio.run(_recover(databases, order))


def _reject_links(database: Database, *volumes: Path) -> None:
    """Refuse to follow a link that a compromised node has left, because the job can read more than the node."""
    directories = {*volumes, *([database.path.parent] if isinstance(database, SqliteDatabase) else [])}
    for directory in filter(Path.exists, directories):
        # Unlike `rglob`, `iterdir` fails if the node has made its directory unreadable.
        if link := next(filter(Path.is_symlink, chain(directory.iterdir(), directory.rglob("*"))), None):
            raise CommandError(
                f"nothing was changed, because {str(link)!r} is a symbolic link, which no node creates: find out"
                " who created it, remove it, and repeat this job"
            )


async def _recover(databases: Mapping[str, Database], order: RecoveryOrder) -> RecoveryResult:
    lost = {}
    with suppress(CorruptDatabase):
        if databases[GATEWAY].exists():
            async with await databases[GATEWAY].open_gateway() as store:
                if not await store.registry.newest_banks():
                    lost[GATEWAY] = Step(State.MISSING, "the gateway has created an empty database in its place")
    return await recover_databases(databases, order, lost)


def _gather_heads(
    options: gateway_main.GatewayOptions, logs: Sequence[LogLocation], replicas: Replicas, order: RecoveryOrder
) -> Heads:
    """Return the head files of all replicas, any of which may have been the last leader."""
    key, name = load_hmac_key(options.commit_log_key), options.advertise or options.listen
    found = {log: list(read_heads(log, key).values()) for log in logs}
    reported = dict(_decode_report(report, key) for report in replicas.reports)
    reported.pop(name, None)
    # Not every replica's job can read the backups, so the other logs count as evidence too.
    used = [
        head.position for head in chain(*found.values(), *reported.values()) if head.position.head.last_sequence
    ]
    had_history = any(backup.manifest.heads[GATEWAY].last_sequence for backup in order.backups)

    def is_blank(heads: Sequence[Head]) -> bool:
        """Recognize the log that a gateway begins when the platform restarts it on empty volumes."""
        if not heads or any(head.position.head.last_sequence for head in heads):
            return False
        return had_history or any(other.timeline < head.position.timeline for other in used for head in heads)

    unheard = replicas.count - len(found) - len(reported)
    option = f"--replica-head {_encode_report(name, found[logs[0]], key)}"
    if unheard > 0:
        if not order.choice:
            raise CommandError(
                "nothing was changed yet, because another replica may have logged later commits: run the next"
                f" replica's job with the same options and this one:\n\n{option}"
            )
        reported["the log of another replica"] = []
    reported |= {str(log.folder): found.pop(log) for log in list(found) if is_blank(found[log])}
    reported = {replica: [] if is_blank(heads) else heads for replica, heads in reported.items()}
    own = Heads(list(found), key)
    for replica, heads in reported.items():
        if not all(own.reach(head.position) for head in heads):
            raise CommandError(
                f"nothing was changed yet, because the replica {replica} has logged later commits: run its job"
                f" with the same options and this one:\n\n{option}"
            )
    return Heads(list(found), key, unauthenticated=order.heads.admits_unauthenticated, reported=reported)


def _encode_report(replica: str, heads: Sequence[Head], key: bytes) -> str:
    content = msgpack.encode((replica, time.time(), boot_id(), heads))
    return urlsafe_b64encode(content + _sign(key, content)).decode()


def _decode_report(report: str, key: bytes) -> tuple[str, list[Head]]:
    with suppress(ValueError, DecodeError):
        signed = urlsafe_b64decode(report)
        if hmac.compare_digest(signed[-32:], _sign(key, signed[:-32])):
            replica, at_s, boot, heads = msgpack.decode(signed[:-32], type=tuple[str, float, str, list[Head]])
            if abs(time.time() - at_s) < _REPORT_LIFETIME_S:
                # What matters is whether the replica's own host has restarted since it wrote the file.
                return replica, [
                    replace(head, boot_id=boot_id() if boot and head.boot_id == boot else "") for head in heads
                ]
    raise CommandError("a --replica-head is incomplete or more than an hour old: run that replica's job again")


def _sign(key: bytes, content: bytes) -> bytes:
    return hmac.digest(hmac.digest(key, b"interbank replica head", "sha256"), content, "sha256")


def _require_current_certificates(
    options: gateway_main.GatewayOptions, heads: Heads, *, is_accepted: bool
) -> None:
    """Refuse an old export. The certificates and revocations that arrived later were on the lost volume."""
    tls = CertificateStore(options.tls_files, options.certificate_store, PeerKind.GATEWAY).load()
    folders, keys = [log.folder for log in heads.locations], Keys(None, heads.key)
    records = read_trust_records(folders, keys, unauthenticated=heads.admits_unauthenticated)
    revoked = merge([tls.revoked, *(record.revoked for record in records)])
    if not covers(tls.revoked, revoked):
        raise CommandError(
            f"{options.revoked} lacks revocations that the gateway had received: {_EXPORT_AGAIN}. If the cluster"
            " directory lacks them too, first write this line into its certs/ca/revoked.json:\n\n"
            + json.format(encode_revocations(revoked), indent=0).decode()
        )
    version = TrustRecord(x509.load_pem_x509_certificates(tls.ca_pem), revoked).version
    if version < heads.trust_version and not is_accepted:
        raise CommandError(f"the gateway's files predate a revocation or a change of the CA: {_EXPORT_AGAIN}")
    if problem := diagnose_certificate(tls):
        raise CommandError(
            f"the gateway could not serve, because {problem}: run `cluster certs rotate gateway`, {_EXPORT_AGAIN}"
        )


def _require_banks(exported: Sequence[str], applied: RegistryChange) -> None:
    if added := [bank.name for bank in applied.banks or () if bank.name not in exported]:
        raise CommandError(f"this job was exported without the bank {added[0]}: {_EXPORT_AGAIN}")
