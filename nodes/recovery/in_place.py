"""Runs the operation of `cluster recover` on the volumes of a deployed gateway.

There is no cluster directory, so the gateway's command line locates the database, the commit log and the keys.
Every bank is remote, and is read with the gateway's certificate.
"""

import asyncio
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from functools import partial
from itertools import chain
from pathlib import Path
from tempfile import TemporaryDirectory

from cryptography import x509
from msgspec import Struct, json
from msgspec.structs import replace

from interbank.deadlines import scale_deadlines
from interbank.names import PeerKind
from interbank.tls import Tls
from nodes.audit.remote import NodeClient
from nodes.common.errors import CommandError
from nodes.common.local_time import set_zone
from nodes.common.location import LogLocation
from nodes.common.lock import file_lock, is_held
from nodes.core.process_names import GATEWAY
from nodes.core.users.registry_log import RegistryChange
from nodes.gateway.main import main
from nodes.gateway.options import GatewayOptions
from nodes.recovery.copies import set_aside
from nodes.recovery.manifest import Backup, BackupError
from nodes.recovery.options import RecoveryOptions
from nodes.recovery.replay import Heads
from nodes.recovery.result import RecoveryResult
from nodes.recovery.roll_forward import RecoveryOrder, recover_databases
from nodes.recovery.survey import State, Step
from nodes.security.certificate_store import CertificateStore
from nodes.security.hmac_keys import decode_hmac_key, load_hmac_key
from nodes.security.revocation_list import covers, encode_revocations, merge
from nodes.security.tls import diagnose_certificate
from nodes.security.trust_record import TrustRecord, read_trust_records
from nodes.storage import STORE_FAILURES, SqliteDatabase, database_at
from nodes.storage.errors import CorruptDatabase
from nodes.storage.interface import Database

_EXPORT_AGAIN = "run `cluster export` again, deliver the files, and repeat this job"


class Surroundings(Struct, frozen=True, kw_only=True):
    """What the job knows in addition to the gateway's own options."""

    backups: Path
    """The directory of the scheduled backups, which may be empty or missing."""
    backup_key: Path
    banks: Mapping[str, str]
    """The comma-separated addresses of each bank."""
    connect: Callable[[str, Tls, str], AbstractContextManager[NodeClient]]
    """Connects to a bank, given its addresses, the gateway's certificate and the bank's name."""
    replicas: int
    """The number of the gateway's processes."""
    other_logs: Sequence[Path]


def read_gateway_options(arguments: Sequence[str]) -> GatewayOptions:
    """Parse the gateway's command line, and adopt its deadlines and time zone. Raises `click.UsageError`."""
    gateway = GatewayOptions(**main.make_context(GATEWAY, list(arguments)).params)
    scale_deadlines(gateway.payment_timeout)
    set_zone(gateway.time_zone)
    return gateway


def recover_gateway(gateway: GatewayOptions, around: Surroundings, options: RecoveryOptions) -> RecoveryResult:
    """Recover a stopped gateway. Raises `CommandError`, `ConfigError`, and the errors of `recover_databases`."""
    started_s, database, volume = time.monotonic(), database_at(gateway.location), gateway.audit.parent
    _reject_links(database, volume, gateway.log_location.folder, *around.other_logs)
    with file_lock(volume / "recovery.lock"), TemporaryDirectory(prefix="cluster-") as empty:
        # The second head files of the other logs are out of reach.
        logs = [gateway.log_location, *(LogLocation(folder, Path(empty)) for folder in around.other_logs)]
        if any(is_held(path) for log in logs for path in log.head_files):
            raise CommandError("the gateway is running: stop it and all of its replicas, and repeat this job")
        database.require_free_lease()
        key = load_hmac_key(gateway.commit_log_key)
        heads = Heads(logs, key, unauthenticated=options.is_unauthenticated, replicas=around.replicas)
        tls = CertificateStore(gateway.tls_files, gateway.certificate_store, PeerKind.GATEWAY).load()
        backups, errors = _find_backups(around, gateway.cluster_id, options)
        order = replace(
            options.order(heads, backups, reports=volume),
            backup_traces=[around.backups] if errors else [],
            losses=_check_certificates(tls, gateway.revoked, heads),
            time_zone=gateway.time_zone,
            remote_banks={
                bank: partial(around.connect, address, tls, bank) for bank, address in around.banks.items()
            },
            check_settings=partial(_require_banks, list(around.banks)),
        )
        try:
            result = asyncio.run(_recover(database, SqliteDatabase(volume / f"{GATEWAY}.db"), order))
        except STORE_FAILURES as error:
            raise CommandError(str(error)) from error
    result.duration_s = round(time.monotonic() - started_s, 3)
    return result


def _find_backups(
    around: Surroundings, cluster_id: str, options: RecoveryOptions
) -> tuple[list[Backup], list[BackupError]]:
    # Unlike the search for backups, `iterdir` reports a directory that is unreadable.
    if not (options.backup or (around.backups.exists() and any(around.backups.iterdir()))):
        return [], []
    key = decode_hmac_key(around.backup_key.read_bytes())
    backups, errors = options.find_backups([around.backups], key, cluster_id)
    # The schedule does not stop for a gateway that has started on empty volumes.
    return [backup for backup in backups if backup.manifest.heads[GATEWAY].number], errors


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


async def _recover(database: Database, file: SqliteDatabase, order: RecoveryOrder) -> RecoveryResult:
    """Recover ``database``. If it is a blank one on PostgreSQL, the gateway moves there from any ``file``."""
    if not isinstance(database, SqliteDatabase) and file.exists() and await _is_blank(database):
        database, order = file, replace(order, moves={GATEWAY: database})
    lost = {GATEWAY: Step(State.MISSING)} if await _is_blank(database) else {}
    result = await recover_databases({GATEWAY: database}, order, lost)
    if order.moves and not order.dry_run:
        result.databases[GATEWAY].previous = str(set_aside(file.path))
    return result


async def _is_blank(database: Database) -> bool:
    """Return whether a database is missing, or is the empty one that a restarted gateway creates in its place."""
    with suppress(CorruptDatabase):
        database.check(GATEWAY)
        if not database.exists():
            return True
        async with await database.open_gateway() as store:
            return not (await store.chain_head()).number
    return False


def _check_certificates(tls: Tls, revoked_file: Path | None, heads: Heads) -> list[str]:
    """Refuse an old export. The certificates and revocations that arrived later were on the lost volume.

    Returns a loss instead if only a head file shows that, because a better export may then be impossible.
    """
    folders = [log.folder for log in heads.locations]
    records = read_trust_records(folders, heads.key, unauthenticated=heads.admits_unauthenticated)
    revoked = merge([tls.revoked, *(record.revoked for record in records)])
    if not covers(tls.revoked, revoked):
        raise CommandError(
            f"{revoked_file} lacks revocations that the gateway had received: {_EXPORT_AGAIN}. If the cluster"
            " directory lacks them too, first write this line into its certs/ca/revoked.json:\n\n"
            + json.format(encode_revocations(revoked), indent=0).decode()
        )
    if problem := diagnose_certificate(tls):
        raise CommandError(
            f"the gateway could not serve, because {problem}: run `cluster certs rotate gateway`, {_EXPORT_AGAIN}"
        )
    if TrustRecord(x509.load_pem_x509_certificates(tls.ca_pem), revoked).version >= heads.trust_version:
        return []
    return [
        "The gateway's files predate a revocation or a change of the CA, so a withdrawn certificate would be valid"
        f" again: {_EXPORT_AGAIN}."
    ]


def _require_banks(exported: Sequence[str], recovered: RegistryChange, _applied: RegistryChange) -> None:
    if added := [bank.name for bank in recovered.banks or () if bank.name not in exported]:
        raise CommandError(f"this job was exported without the bank {added[0]}: {_EXPORT_AGAIN}")
