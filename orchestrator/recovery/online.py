"""Runs `cluster recover BANK`, which recovers one bank while the gateway and the other banks keep serving.

The bank's own program rebuilds the ledger, exactly as it would on another host. Each step is idempotent, so the
command records no progress, and can be repeated after it was killed at any point.
"""

import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from interbank import OutcomeUnknown, Unavailable
from interbank.v1.operator_pb2 import ReadmitBankResponse
from orchestrator.config.cluster_yaml import ClusterConfig
from orchestrator.ops.admin_client import AdminClient, connect_gateway, query_banks
from orchestrator.output.errors import CommandError
from orchestrator.recovery.keys import find_keys
from orchestrator.recovery.manifest import BackupError, find_backups
from orchestrator.recovery.recover import RecoveryOptions, require_one_store
from orchestrator.supervisor.maintenance import KeepStopped, bank_stopped, wait_for_bank
from orchestrator.supervisor.planner import node_command
from orchestrator.supervisor.process import Lifeline, child_environment
from orchestrator.waiting import Deadline

_STDERR_FD = 2


def recover_bank(config: ClusterConfig, bank: str, options: RecoveryOptions) -> ReadmitBankResponse:
    """Rebuild the bank's ledger if the supervisor runs the bank, and readmit the bank wherever it runs.

    Raises `CommandError`, and `interbank.ClientError` if the gateway refuses the ledger.
    """
    is_supervised = bank in config.local_banks and not config.deployment
    if not is_supervised and (options.backup or options.keys):
        raise CommandError(f"{bank} runs elsewhere, so this command only readmits it: pass only --reason and --by")
    with connect_gateway(config) as gateway:
        try:
            gateway.list_users(page_size=1)
        except (Unavailable, OutcomeUnknown) as error:
            raise CommandError(
                f"recovering one bank needs a running gateway ({error}): start the cluster, or omit {bank} to"
                " recover all databases of the stopped cluster"
            ) from error
    if is_supervised:
        _rebuild(config, bank, options)
    else:
        _require_response(config, bank)
    response = _readmit(config, bank, options)
    if is_supervised:
        wait_for_bank(config, bank)
    return response


def _require_response(config: ClusterConfig, bank: str) -> None:
    """Wait for a deployed bank, because a platform's start command returns before the bank listens."""
    has_script = not config.deployment or config.deployment.target == "supervisor"
    deadline = Deadline()
    while problem := query_banks(config, AdminClient.status, [bank])[1].get(bank):
        if has_script or deadline.has_expired():
            command = "`./start --recover` in its directory" if has_script else "its recovery job"
            raise CommandError(
                f"{bank} cannot be readmitted yet, because {problem}. On its host, run {command}, and then start"
                " the bank as usual. Then repeat this command"
            )
        time.sleep(deadline.pause_s)


def _rebuild(config: ClusterConfig, bank: str, options: RecoveryOptions) -> None:
    require_one_store(config.folder, {bank: config.database(bank)})
    member = next(member for member in config.members_of(bank) if member.is_local)
    command = [*node_command(config, config.folder, member), "--recover"]
    with bank_stopped(config, bank), _copy_from_backup(config, bank, options) as copy, closing(Lifeline()) as pipe:
        command += ["--lifeline-fd", str(pipe.read_fd), *(["--backup", str(copy)] if copy else [])]
        done = subprocess.run(  # noqa: S603 - a module of this program
            command, stdout=_STDERR_FD, pass_fds=[pipe.read_fd], env=child_environment(), check=False
        )
        if code := done.returncode:
            cause = f"exited with code {code}" if code > 0 else f"was killed by signal {-code}"
            # The operator may have to move the database away, and a running bank would write it back.
            raise KeepStopped(
                f"the rebuild of {bank} {cause}, and the bank is stopped: correct any error above and repeat this"
                f" command, or start the bank as it is with `cluster restart {bank}`"
            )
    wait_for_bank(config, bank, until_ready=False)


@contextmanager
def _copy_from_backup(config: ClusterConfig, bank: str, options: RecoveryOptions) -> Iterator[Path | None]:
    """Yield a verified copy of the bank's database from the newest authenticated backup, if there is one."""
    folder = config.folder
    path, keys = options.backup or folder.root / "backups", find_keys(folder, options.keys)
    backups, errors = find_backups(path, keys.backup, keys.cluster_id)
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
                return gateway.readmit_bank(bank, options.actor, options.reason)
        except (Unavailable, OutcomeUnknown) as error:
            if deadline.has_expired():
                raise CommandError(
                    f"{bank}'s readmission is not confirmed ({error}): repeat this command"
                ) from error
        time.sleep(deadline.pause_s)
