"""The record that `cluster ship` keeps, from which the status shows the last shipment's age and warns about it."""

import json
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace

from nodes.common.files import atomic_write
from nodes.control.node_status import NodeStatus
from nodes.health.status import format_age
from nodes.telemetry.warning_codes import NodeWarning, WarningCode
from orchestrator.config.paths import ClusterFolder
from orchestrator.supervisor.jobs.schedule import JobRecord, JobRunner

SHIPMENT_INTERVAL_S = 60.0
_OVERDUE_AFTER_S = 600.0


@dataclass(frozen=True, slots=True)
class ShipmentRecord:
    """What the cluster knows about its repository. The times are Unix times, and 0 means never."""

    repository: str = ""
    """A hash of the address at which a repository is known to have existed."""
    setting: str = ""
    """The value of ``backups.offsite`` that led to that repository."""
    shipped_s: float = 0.0
    """The last moment at which the repository was known to contain the whole commit log."""
    done_s: float = 0.0
    """When the last run without any failure ended."""
    has_backup: bool = False
    backups_shipped_s: float = 0.0
    """The last moment at which the repository was known to contain all local backups."""
    backups_version: str = ""
    backup_names: list[str] = field(default_factory=list)
    """The contents of the last snapshot of the backups that restic has completed."""
    log_version: str = ""
    log_snapshot_s: float = 0.0
    log_gap: str = ""
    """Why the shipped log does not continue the newest shipped backup, if it does not."""
    continuity_version: str = ""
    """Identifies the files for which ``log_gap`` was determined."""
    pruned_s: float = 0.0
    """When the last daily check and pruning began."""
    prune_error: str = ""
    """Why they did not complete, if they did not."""
    check_error: str = ""
    """What restic has found in the last check that it could complete."""
    last_share: int = 0
    """The share of the data that has passed the check last."""
    read_s: float = 0.0
    """A further share is due for each day after this time."""
    key_files: dict[str, str] = field(default_factory=dict)
    """A hash of each of the repository's key files, by its name."""
    unsaved_keys_s: float = 0.0
    """When the last run found that the saved keys are out of date, if it did."""
    recovered_s: float = 0.0
    """When the cluster was recovered, if it has shipped no commit log since."""
    sent_mark: str = ""
    """The tag with the mark of the last snapshot that this directory has begun to send."""
    ahead_host: str = ""
    """The owner of the snapshots whose records the gateway lacked at the last comparison, if it lacked any."""

    @property
    def is_behind(self) -> bool:
        """Whether the gateway lacked records at the last comparison, and has not been recovered since."""
        return bool(self.ahead_host) and not self.recovered_s

    def list_safe_backups(self, setting: str) -> set[str]:
        """Return the backups that were shipped to ``setting``, unless a recovery might be unable to read them."""
        problems = self.prune_error, self.check_error, self.log_gap, self.unsaved_keys_s, self.recovered_s
        return set() if setting != self.setting or any(problems) else set(self.backup_names)

    def describe_failed_check(self) -> str:
        """Return ``problem: remedy`` if the repository has failed its check, or else an empty string."""
        return self.check_error and (
            f"the off-site repository has failed its check ({self.check_error}): follow"
            " docs/how-to/backup.md#replace-a-damaged-repository"
        )


def read_shipments(folder: ClusterFolder) -> ShipmentRecord:
    """Return the cluster's record, which is empty if it is missing or damaged."""
    with suppress(OSError, ValueError, TypeError):
        return ShipmentRecord(**json.loads(folder.shipments.read_bytes()))
    return ShipmentRecord()


def write_shipments(folder: ClusterFolder, record: ShipmentRecord) -> None:
    """Replace the cluster's record. Raises OSError."""
    atomic_write(folder.shipments, json.dumps(asdict(record)).encode())


def note_recovery(folder: ClusterFolder) -> None:
    """Allow a recovered cluster to take over the repository, once its previous owner has fallen silent."""
    write_shipments(folder, replace(read_shipments(folder), recovered_s=time.time()))


def check_shipments(
    record: ShipmentRecord, job: JobRecord, *, uptime_s: float, now_s: float
) -> Iterator[NodeWarning]:
    """Yield the warnings, as ``problem: remedy``. ``uptime_s`` is how long the job has been active."""
    if problem := record.describe_failed_check():  # The job then fails too.
        yield NodeWarning(WarningCode.REPOSITORY_CHECK_FAILED, problem)
    elif job.error and not job.ended_s < record.done_s <= now_s:  # A later shipment by hand ends the warning.
        yield NodeWarning(WarningCode.SHIPMENT_FAILED, f"the off-site shipment failed: {job.error}")
        return
    age_s = max(abs(now_s - time_s) for time_s in (record.shipped_s, record.backups_shipped_s or record.shipped_s))
    if not (record.shipped_s and record.has_backup):
        text = "the off-site copy cannot bring the cluster back yet: run `cluster backup` and `cluster ship`"
        yield NodeWarning(WarningCode.SHIPMENT_MISSING, text)
    elif min(uptime_s, age_s) > _OVERDUE_AFTER_S:
        text = (
            f"the last complete off-site shipment is {format_age(age_s)} old: check the storage, the network and"
            " the backups' disk"
        )
        yield NodeWarning(WarningCode.SHIPMENT_OVERDUE, text)
    elif record.log_gap:
        text = (
            f"the shipped commit log does not continue the newest backup ({record.log_gap}): run `cluster backup`"
            " and `cluster ship`"
        )
        yield NodeWarning(WarningCode.SHIPMENT_MISSING, text)


class ShipmentMonitor:
    """Compares the record of the shipments to the repository ``setting`` with the runs of their job."""

    def __init__(self, folder: ClusterFolder, setting: str, runner: JobRunner) -> None:
        self._folder = folder
        self._setting = setting
        self._runner = runner
        self._started_s = time.monotonic()

    def has_shipped(self, since_s: float) -> bool:
        """Return whether all is well with the repository, and it has the backups of the Unix time ``since_s``."""
        record = self._read()
        return record.backups_shipped_s > since_s and not self._check(record)

    def complete(self, gateway: NodeStatus) -> NodeStatus:
        """Add the age of the last shipment, and the warnings, to the status of the gateway."""
        record = self._read()
        age_s = max(0.0, time.time() - record.shipped_s) if record.shipped_s else None
        return replace(gateway, shipment_age_s=age_s, warnings=[*gateway.warnings, *self._check(record)])

    def _read(self) -> ShipmentRecord:
        record = read_shipments(self._folder)
        # A recovered cluster has shipped nothing of its new history yet.
        return record if record.setting == self._setting and not record.recovered_s else ShipmentRecord()

    def _check(self, record: ShipmentRecord) -> list[NodeWarning]:
        uptime_s = time.monotonic() - self._started_s
        return list(check_shipments(record, self._runner.record, uptime_s=uptime_s, now_s=time.time()))
