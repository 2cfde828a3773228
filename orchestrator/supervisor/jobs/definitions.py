"""The supervisor's jobs: the nightly backup, its shipment and rehearsal, and the renewal of certificates."""

from nodes.control.codes import EventCode
from nodes.core.process_names import GATEWAY
from orchestrator.config.paths import ClusterFolder
from orchestrator.config.topology import ClusterConfig
from orchestrator.supervisor.jobs.schedule import Job
from orchestrator.supervisor.jobs.shipments import SHIPMENT_INTERVAL_S
from orchestrator.supervisor.process import module_command

_REHEARSAL_INTERVAL_DAYS = 30
_RENEWAL_INTERVAL_S = 12 * 3600.0


def list_jobs(config: ClusterConfig) -> list[Job]:
    """Return the jobs that the settings call for."""
    jobs = [Job(EventCode.CERTIFICATE_RENEWAL, renewal_command(config.folder), interval_s=_RENEWAL_INTERVAL_S)]
    if backups := config.backups:
        command = [*module_command("orchestrator"), "backup", "--file", str(config.folder.config)]
        jobs.append(Job(EventCode.BACKUP, command, at=backups.at, time_zone=config.time_zone))
        if any(member.is_local for member in config.members_of(GATEWAY)):  # A rehearsal needs a commit log.
            command = [*module_command("orchestrator"), "recover", "--rehearse", "--by", "supervisor"]
            command += "--file", str(config.folder.config)
            jobs.append(
                Job(
                    EventCode.REHEARSAL,
                    command,
                    at=backups.at,
                    time_zone=config.time_zone,
                    days=_REHEARSAL_INTERVAL_DAYS,
                    after=EventCode.BACKUP,
                )
            )
    if config.offsite:
        command, at_start = shipment_command(config.folder), ["--compare-only"]
        jobs.append(Job(EventCode.SHIPMENT, command, interval_s=SHIPMENT_INTERVAL_S, start_options=at_start))
    return jobs


def shipment_command(folder: ClusterFolder) -> list[str]:
    """Return the command line that ships the backups and the commit log."""
    return [*module_command("orchestrator"), "ship", "--quiet", "--file", str(folder.config)]


def renewal_command(folder: ClusterFolder) -> list[str]:
    """Return the command line that renews certificates."""
    return [*module_command("orchestrator"), "certs", "renew", "--file", str(folder.config)]
