"""Runs `cluster recover` on a cluster's directory, or rehearses it in a temporary directory."""

import asyncio
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import dropwhile
from pathlib import Path
from tempfile import TemporaryDirectory
from zoneinfo import ZoneInfo

from msgspec.structs import replace

from interbank.deadlines import scale_deadlines
from interbank.money import parse_amount
from nodes.common.errors import CommandError, ConfigError
from nodes.common.files import atomic_write
from nodes.common.local_time import set_zone
from nodes.common.location import MANIFEST, Location, LogLocation
from nodes.common.lock import cluster_lock, is_held
from nodes.control.codes import EventCode
from nodes.core.history.replay import RecoveryError
from nodes.core.history.witness import Choice, Stop
from nodes.core.limits import UserLimits
from nodes.core.process_names import GATEWAY
from nodes.core.users.changes import DeclaredUser
from nodes.core.users.providers import STAFF
from nodes.core.users.registry_log import RegistryChange
from nodes.recovery.manifest import OUTBOX, Backup
from nodes.recovery.options import RecoveryOptions
from nodes.recovery.point_in_time.history import NoEarlierBackup
from nodes.recovery.replay import Heads
from nodes.recovery.result import RecoveryResult
from nodes.recovery.roll_forward import RecoveryOrder, recover_databases
from nodes.storage import STORE_FAILURES, database_at
from nodes.storage.commit_log import LogDamaged
from orchestrator.admin.client import connect_bank
from orchestrator.admin.storage.disks import add_backup_directory, list_backup_directories
from orchestrator.backup.configuration import Filled, fill_directory
from orchestrator.backup.download import (
    download,
    download_apart,
    download_earlier,
    download_shipped,
    needs_download,
)
from orchestrator.backup.keys import Keys, find_keys, find_lost_revocations
from orchestrator.backup.log_gap import locate_logs
from orchestrator.backup.moving import find_former_files, retire_file
from orchestrator.backup.outbox import forget_dropped, recover_outbox
from orchestrator.backup.salvage import Salvage
from orchestrator.config.paths import COMMIT_LOG, ClusterFolder
from orchestrator.config.topology import ClusterConfig
from orchestrator.config.users import read_users
from orchestrator.output.errors import sigterm_as_ctrl_c
from orchestrator.supervisor.jobs.shipments import note_recovery, read_shipments
from orchestrator.supervisor.lifecycle import postgres
from orchestrator.supervisor.lifecycle.preflight import refuse_foreign_commit_logs


@contextmanager
def stopped(folder: ClusterFolder, advice: str = "run `cluster down` first") -> Iterator[None]:
    """Require that the cluster is stopped, and prevent it from starting until the block exits.

    SIGTERM is treated like Ctrl-C, so the block can clean up before the lock is released.
    """
    with sigterm_as_ctrl_c(), cluster_lock(folder.state):
        if is_held(folder.supervisor_lock):
            raise CommandError(f"the cluster is up: {advice}")
        yield


def recover_cluster(folder: ClusterFolder, options: RecoveryOptions) -> RecoveryResult:
    """Recover every database of a stopped cluster that needs it. Raises `CommandError` and `DatabaseError`."""
    if (folder.root / MANIFEST).exists():
        raise CommandError(f"{folder.root} is a backup: run this command elsewhere, and pass it with --backup")
    if folder.read_deployment():
        raise CommandError(
            f"the nodes are deployed, so the files in {folder.root} are out of date: run the export's recovery"
            " jobs, as docs/how-to/recovery.md describes. To readmit a bank after its job, pass the bank's name"
        )
    advice = "run `cluster down` first, or run `cluster recover BANK` to recover one bank while the others pay"
    with stopped(folder, advice), _scratch(folder) as scratch:
        into = scratch if options.dry_run else None
        if options.choice is Choice.REPOSITORY:
            filled, order = _prepare_shipped(folder, options, into, scratch)
        else:
            filled, order, _ = _prepare(folder, options, into)
        config = filled.config
        if not options.dry_run:
            refuse_foreign_commit_logs(config, folder)
        locations = {
            node: config.database(node, folder) for node in config.nodes if node not in config.remote_banks
        }
        former = find_former_files(folder, locations)
        order = replace(
            order,
            stop=Stop(agreed_at_us=int(read_shipments(folder).shipped_s * 10**6)),
            remote_banks={bank: partial(connect_bank, config, bank) for bank in config.remote_banks},
            moves={node: database_at(locations[node]) for node in former},
            confirm=order.confirm if options.dry_run else partial(_confirm_and_hold, folder, order.confirm),
        )
        site = ClusterFolder(scratch.root / "earlier", folder.config_name)
        earlier = () if options.backup else download_earlier(folder, options, order, site)
        with postgres.running(config):
            result = _recover({**locations, **former}, folder.outbox, order, earlier)
        if not options.dry_run:
            for node in former:
                result.databases[node].previous = str(retire_file(folder, node, locations[node]))
            if options.backup and result.backup and result.recovered:  # A new machine knows no other directory.
                add_backup_directory(folder, Path(result.backup).parent)
            if result.recovered:  # The supervisor then takes a backup of the new history when it starts.
                folder.job_record(EventCode.BACKUP).unlink(missing_ok=True)
            if result.recovered and config.offsite:
                note_recovery(folder)
            result.notes = filled.notes
            folder.restoring.unlink(missing_ok=True)
    return result


def _confirm_and_hold(
    folder: ClusterFolder, confirm: Callable[[RecoveryResult], None], plan: RecoveryResult
) -> None:
    """Confirm a plan, and leave the start to the administrator, even if the recovery is then interrupted."""
    confirm(plan)
    atomic_write(folder.recovered, b"")


def rehearse(
    folder: ClusterFolder,
    options: RecoveryOptions,
    parent: Path | None = None,
    logs: Sequence[LogLocation] | None = None,
) -> RecoveryResult:
    """Recover all databases into temporary SQLite files, audit them in full, and delete them.

    This only reads the configuration, the keys, the backups and the commit logs, so the cluster can be running.
    The files are created in ``parent``, or else in TMPDIR. ``logs`` replaces the cluster's own commit logs.
    Raises `CommandError` if a recovery would fail, or if the download has met damage.
    """
    with sigterm_as_ctrl_c(), _scratch(folder, parent) as scratch:
        filled, order, salvage = _prepare(folder, options, scratch, logs)
        # Prove that the saved keys would also suffice on a new machine, unless this is one.
        if options.keys and order.backups and folder.ca_certificate.exists():
            empty = ClusterFolder(scratch.root / "new", folder.config_name)
            _fill(empty, order.backups, find_keys(empty, options.keys), options, empty)
        locations = {node: scratch.database(node) for node in filled.config.nodes}
        options.announce("This rehearsal treats every database as missing. The real databases are not touched.")
        result = _recover(locations, scratch.outbox, replace(order, reports=scratch.logs, is_rehearsal=True))
    if salvage:
        salvage.require_intact()
    return result


@contextmanager
def _scratch(folder: ClusterFolder, parent: Path | None = None) -> Iterator[ClusterFolder]:
    with TemporaryDirectory(prefix="cluster-", dir=parent) as root:
        scratch = ClusterFolder(Path(root).resolve(), folder.config_name)
        scratch.state.mkdir(mode=0o700)
        yield scratch


def _prepare(
    folder: ClusterFolder,
    options: RecoveryOptions,
    into: ClusterFolder | None,
    logs: Sequence[LogLocation] | None = None,
) -> tuple[Filled, RecoveryOrder, Salvage | None]:
    """Find the keys, backups and logs. Write any missing configuration to ``folder``, or else to ``into``.

    The last item of the result is the download from the repository, if there was one.
    """
    keys = find_keys(folder, options.keys)
    is_downloaded, salvage = needs_download(folder, keys, options), None
    if is_downloaded and into:
        site = ClusterFolder(into.root / "download", folder.config_name)
        salvage = download_apart(folder, keys, options, site)
        folder, options = site, replace(options, backup=site.backups)
    elif is_downloaded:
        salvage = download(folder, keys, options)
    written = list_backup_directories(folder)
    backups, errors = options.find_backups(
        [folder.backups, *written], keys.backup, folder.read_cluster_id(), is_required=not folder.config.exists()
    )
    for directory in () if options.backup else written:
        if not any(directory.glob(f"*/{MANIFEST}")):
            options.announce(f"{directory} no longer contains a backup: if it should, mount its disk")
    records = [path for path in (folder.backup_directories, folder.backup_place) if path.exists()]
    filled = _fill(folder, backups, keys, options, into)
    if into is None:
        for note in filled.notes:  # If the command stops below, its repetition does not produce them again.
            options.announce(note)
    config = filled.config
    if is_downloaded and not config.offsite:
        options.announce(
            f"The backup's {folder.config_name} has no valid `backups.offsite`: set it before `cluster up`."
        )
    scale_deadlines(config.gateway.payment_timeout)  # On a new machine, cluster.yaml has only just arrived.
    set_zone(ZoneInfo(config.time_zone))
    own_ledgers = {name: True for name, bank in config.banks.items() if bank.ledger}
    heads = Heads(
        config.commit_logs(folder) if logs is None else logs,
        keys.commit_log,
        unauthenticated=options.is_unauthenticated,
    )
    ceilings = {name: bank.ceiling for name, bank in config.banks.items()}
    declared = _read_declared(config)
    order = replace(
        options.order(heads, backups, reports=folder.logs),
        backup_traces=records or ([folder.backups] if errors else []),
        losses=[*(salvage.losses if salvage else ()), *find_lost_revocations(config.folder, keys, heads)],
        declared=declared or (),
        has_current_users_file=declared is not None and not filled.is_from_backup,
        ceilings={
            name: parse_amount(text, config.currency) for name, text in ceilings.items() if text is not None
        },
        default_limits=UserLimits(**config.default_limits.to_minor(config.currency)),
        is_configuration_restored=filled.is_from_backup,
        time_zone=ZoneInfo(config.time_zone),
        own_ledgers=own_ledgers,
        check_settings=partial(_require_current_settings, config, is_from_backup=filled.is_from_backup),
    )
    return filled, order, salvage


def _prepare_shipped(
    folder: ClusterFolder, options: RecoveryOptions, into: ClusterFolder | None, scratch: ClusterFolder
) -> tuple[Filled, RecoveryOrder]:
    """Like `_prepare`, but with the repository's backups and commit log in place of the local ones."""
    site = ClusterFolder(scratch.root / "shipped", folder.config_name)
    salvage = download_shipped(folder, find_keys(folder, options.keys), options, site)
    logs = locate_logs((site.root / COMMIT_LOG).iterdir())
    filled, order, _ = _prepare(folder, replace(options, backup=site.backups), into, logs)
    return filled, replace(order, losses=[*salvage.losses, *order.losses])


def _fill(
    folder: ClusterFolder,
    backups: Sequence[Backup],
    keys: Keys,
    options: RecoveryOptions,
    into: ClusterFolder | None,
) -> Filled:
    newest, unauthenticated = next(iter(backups), None), options.is_unauthenticated
    return fill_directory(folder, newest, keys, unauthenticated=unauthenticated, into=into)


def _read_declared(config: ClusterConfig) -> tuple[DeclaredUser, ...] | None:
    """Return the users of users.json, or None if the file is missing or invalid."""
    with suppress(ConfigError):
        return read_users(config)
    return None


def _edited_at_us(path: Path) -> int:
    return path.stat().st_mtime_ns // 1000


def _require_current_settings(
    config: ClusterConfig, recovered: RegistryChange, applied: RegistryChange, *, is_from_backup: bool
) -> None:
    """Reject an old cluster.yaml that would drop a bank or the second approver, or readmit a bank or provider."""
    if names := ", ".join(bank.name for bank in applied.banks or () if bank.name in config.retired_banks):
        raise CommandError(
            f"the surviving history ends before the retirement of {names}: move {names} from `retired_banks` to"
            f" `banks` in {config.folder.config_name}, repeat this command, and then run `cluster retire` again"
        )
    if names := ", ".join(bank for bank in recovered.retired if bank in config.banks):
        raise CommandError(
            f"{config.folder.config_name} is older than the retirement of {names}: write `retired_banks:"
            f" [{', '.join(recovered.retired)}]` into it, and repeat this command"
        )
    if not is_from_backup and _edited_at_us(config.folder.config) >= applied.at_us:
        return
    providers = {STAFF: config.staff_oidc, **{name: bank.oidc for name, bank in config.banks.items()}}
    listed = {f"the bank {name}" for name in config.banks}
    listed |= {f"the login provider {oidc.issuer} of {name}" for name, oidc in providers.items() if oidc}
    # What was admitted only in a discarded history may be a thief's, so nobody is told to add it.
    edits = [f"add {item}" for item in sorted(_list_admitted(recovered) - listed)]
    edits += [f"remove {item}" for item in sorted(listed - _list_admitted(applied) - _list_admitted(recovered))]
    if applied.second_approver and config.second_approver is False:
        edits.append("set `second_approver: true`")
    if edits:
        raise CommandError(
            f"{config.folder.config_name} differs from the settings that the cluster applied last:"
            f" {', '.join(edits)}, and repeat this command"
        )


def _list_admitted(settings: RegistryChange) -> set[str]:
    banks = {f"the bank {bank.name}" for bank in settings.banks or ()}
    return banks | {f"the login provider {provider.issuer} of {provider.name}" for provider in settings.providers}


def _recover(
    locations: Mapping[str, Location], outbox: Path, order: RecoveryOrder, earlier: Iterable[Backup] = ()
) -> RecoveryResult:
    """Recover the databases. ``earlier`` is read only while no backup is old enough for a step back."""
    local, remaining = order.backups, iter(earlier)
    started_s, databases = time.monotonic(), {node: database_at(place) for node, place in locations.items()}

    def add_outbox(result: RecoveryResult, order: RecoveryOrder) -> None:
        # The backups before the chosen one are damaged, or belong to another history.
        backups = list(dropwhile(lambda backup: str(backup.path) != result.backup, order.backups))
        result.databases[OUTBOX] = recover_outbox(outbox, backups, order)

    def confirm(plan: RecoveryResult) -> None:
        add_outbox(plan, replace(order, dry_run=True))
        order.confirm(plan)

    try:
        while True:
            try:
                result = asyncio.run(recover_databases(databases, replace(order, confirm=confirm)))
                break
            except NoEarlierBackup:
                if not (backup := next(remaining, None)):
                    raise
                order = replace(order, backups=[*local, backup])
        add_outbox(result, replace(order, announce=lambda _: None) if OUTBOX in result.databases else order)
        if not order.dry_run and GATEWAY in result.recovered:
            asyncio.run(forget_dropped(outbox, order.moves.get(GATEWAY) or databases[GATEWAY]))
    except (RecoveryError, LogDamaged, *STORE_FAILURES) as error:
        raise CommandError(str(error)) from error
    result.duration_s = round(time.monotonic() - started_s, 3)
    return result
