"""The jobs that recover the database of a deployed process in place."""

from pathlib import PurePosixPath

from nodes.core.process_names import GATEWAY
from orchestrator.config.topology import ClusterConfig


def recovery_arguments(
    config: ClusterConfig, node: str, arguments: list[str], backups: PurePosixPath, backup_key: PurePosixPath
) -> list[str]:
    """Turn the Python ``arguments`` of a process of the gateway or a bank into those of its recovery job.

    The job needs the user, the files and the volumes of that process. The gateway's job also
    reads ``backups`` and ``backup_key``, whereas a bank's job calls the gateway.
    """
    if node in config.banks:
        return [*arguments, "--recover"]
    module = arguments.index("-m") + 1
    job = ["orchestrator.cli.recovery_job", "--scheduled-backups", str(backups), "--backup-key", str(backup_key)]
    job += ["--replicas", str(len(config.members_of(GATEWAY)))]
    for bank in config.banks:
        job += ["--bank-address", bank, ",".join(member.config.address for member in config.members_of(bank))]
    return [*arguments[:module], *job, *arguments[module + 1 :]]
