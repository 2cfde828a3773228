"""Runs `cluster recover BANK`, which recovers one bank while the gateway and the other banks keep serving.

The bank's own program rebuilds the ledger, exactly as it would on another host. Each step is idempotent, so the
command records no progress, and can be repeated after it was killed at any point.

If cluster.yaml gives a PostgreSQL database to a bank that has run on SQLite, the same steps move the bank there.
"""

import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from interbank import OutcomeUnknown, Unavailable
from interbank.deadlines import deadlines
from interbank.v1.admin_pb2 import ListUsersRequest
from interbank.v1.operator_pb2 import GetStatusRequest, ReadmitBankRequest, ReadmitBankResponse
from nodes.common.errors import CommandError
from nodes.common.waiting import Deadline
from nodes.control.client import fetch_nodes, is_responding
from nodes.core.process_names import GATEWAY, POSTGRES
from nodes.recovery.manifest import BackupError, find_backups
from nodes.recovery.options import RecoveryOptions
from nodes.storage import database_at
from nodes.storage.errors import CorruptDatabase
from orchestrator.admin.client import connect_gateway, query_banks
from orchestrator.admin.storage.disks import list_backup_directories
from orchestrator.backup.keys import find_keys
from orchestrator.backup.moving import find_former_files, mark_database, retire_file
from orchestrator.config.field_types import SUPERVISED
from orchestrator.config.topology import ClusterConfig
from orchestrator.supervisor.lifecycle.maintenance import KeepStopped, bank_stopped, wait_for_bank
from orchestrator.supervisor.lifecycle.planner import node_command
from orchestrator.supervisor.process import Lifeline, child_environment

_STDERR_FD = 2


def recover_bank(config: ClusterConfig, bank: str, options: RecoveryOptions) -> ReadmitBankResponse:
    """Rebuild the bank's ledger if the supervisor runs the bank, and readmit the bank wherever it runs.

    Raises `CommandError`, and `interbank.ClientError` if the gateway refuses the ledger.
    """
    is_supervised = bank in config.local_banks and not config.deployment
    if not is_supervised and (options.backup or options.keys):
        raise CommandError(f"{bank} runs elsewhere, so this command only readmits it: pass only --reason and --by")
    _wait_for_gateway(config, bank, options)
    if is_supervised:
        _rebuild(config, bank, options)
    else:
        _require_response(config, bank)
    response = _readmit(config, bank, options)
    if is_supervised:
        wait_for_bank(config, bank)
    return response


def _wait_for_gateway(config: ClusterConfig, bank: str, options: RecoveryOptions) -> None:
    """Outlast a restart or a failover. Only a supervisor can tell those from a gateway that stays down."""
    deadline, socket, has_announced = Deadline(), config.folder.control_socket, False
    while True:
        try:
            with connect_gateway(config) as gateway:
                gateway.call(ListUsersRequest(page_size=1))
            return
        except (Unavailable, OutcomeUnknown) as error:
            nodes = fetch_nodes(socket) if is_responding(socket) else ()
            may_return = config.deployment or any(node.node == GATEWAY and node.state != "FATAL" for node in nodes)
            if not may_return or deadline.has_expired():
                raise CommandError(
                    f"recovering one bank needs a running gateway ({error}): start the cluster, or omit {bank} to"
                    " recover all databases of the stopped cluster"
                ) from error
        if not has_announced:
            options.announce("waiting for the gateway")
            has_announced = True
        time.sleep(deadline.pause_s)


def _require_response(config: ClusterConfig, bank: str) -> None:
    """Wait for a deployed bank, because a platform's start command returns before the bank listens."""
    has_script = not config.deployment or config.deployment.target == "supervisor"
    deadline = Deadline()
    while problem := query_banks(config, lambda node: node.call(GetStatusRequest()), [bank])[1].get(bank):
        if has_script or deadline.has_expired():
            command = "`./start --recover` in its directory" if has_script else "its recovery job"
            raise CommandError(
                f"{bank} cannot be readmitted yet, because {problem}. On its host, run {command}, and then start"
                " the bank as usual. Then repeat this command"
            )
        time.sleep(deadline.pause_s)


def _rebuild(config: ClusterConfig, bank: str, options: RecoveryOptions) -> None:
    location = config.database(bank)
    former = find_former_files(config.folder, {bank: location}).get(bank)
    if config.banks[bank].database:
        _require_server(config, bank)
    member = next(member for member in config.members_of(bank) if member.is_local)
    command = [
        *node_command(config, config.folder, member),
        "--recover",
        *(["--move-from", str(former)] if former else []),
    ]
    with bank_stopped(config, bank), _copy_from_backup(config, bank, options) as copy, closing(Lifeline()) as pipe:
        command += ["--lifeline-fd", str(pipe.read_fd), *(["--backup", str(copy)] if copy else [])]
        done = subprocess.run(  # noqa: S603 - a module of this program
            command, stdout=_STDERR_FD, pass_fds=[pipe.read_fd], env=child_environment(), check=False
        )
        if code := done.returncode:
            cause = f"exited with code {code}" if code > 0 else f"was killed by signal {-code}"
            if former:
                raise CommandError(
                    f"the move of {bank} {cause}, so the bank stays on SQLite: correct any error above and repeat"
                    " this command"
                )
            # The operator may have to move the database away, and a running bank would write it back.
            raise KeepStopped(
                f"the rebuild of {bank} {cause}, and the bank is stopped: correct any error above and repeat this"
                f" command, or start the bank as it is with `cluster restart {bank}`"
            )
        if former:
            kept = retire_file(config.folder, bank, location)
            options.announce(f"Moved {bank} to PostgreSQL. Its former database is kept as {kept}.")
        elif config.banks[bank].database:  # An earlier command may have been killed within `retire_file`.
            mark_database(config.folder, bank, location)
    wait_for_bank(config, bank, until_ready=False)


def _require_server(config: ClusterConfig, bank: str) -> None:
    """Find a wrong URL or password while the bank still runs. Raises `CommandError` and `DatabaseError`."""
    running = [node.name for node in fetch_nodes(config.folder.control_socket)]
    if config.banks[bank].database == SUPERVISED and POSTGRES not in running:
        raise CommandError(
            "the cluster was started without its PostgreSQL server: run `cluster down`, and then `cluster recover`"
        )
    with suppress(CorruptDatabase):
        database_at(config.database(bank)).check(bank)


@contextmanager
def _copy_from_backup(config: ClusterConfig, bank: str, options: RecoveryOptions) -> Iterator[Path | None]:
    """Yield a verified copy of the bank's database from the newest authenticated backup, if there is one."""
    folder = config.folder
    path, keys = options.backup, find_keys(folder, options.keys)
    backups, errors = find_backups(
        path or [folder.backups, *list_backup_directories(folder)], keys.backup, keys.cluster_id
    )
    copy = folder.state / f"{bank}.from-backup" / f"{bank}.db"
    shutil.rmtree(copy.parent, ignore_errors=True)  # A command that was killed leaves it.
    copy.parent.mkdir(mode=0o700)
    try:
        for backup in (backup for backup in backups if backup.has_database(bank)):
            try:
                backup.copy_database(bank, copy, sync=False)
                options.announce(f"{bank}: found a copy in the backup {backup.path}")
                break
            except BackupError as error:
                errors.append(error)
        for skipped in errors:
            options.announce(f"skipping a backup: {skipped.cause}")
        if options.backup and not copy.exists():
            raise CommandError(f"{path} contains no usable backup of {bank}: correct or omit --backup")
        yield copy if copy.exists() else None
    finally:
        shutil.rmtree(copy.parent, ignore_errors=True)


def _readmit(config: ClusterConfig, bank: str, options: RecoveryOptions) -> ReadmitBankResponse:
    """Retry while the bank has yet to register, or the gateway restarts or fails over."""
    deadline = Deadline()
    while True:
        try:
            with connect_gateway(config) as gateway:
                request = ReadmitBankRequest(bank=bank, actor=options.actor, reason=options.reason)
                return gateway.call(request, deadlines.slow_call_s)
        except (Unavailable, OutcomeUnknown) as error:
            if deadline.has_expired():
                raise CommandError(
                    f"{bank}'s readmission is not confirmed ({error}): repeat this command"
                ) from error
        time.sleep(deadline.pause_s)
