"""The record that `cluster ship` keeps, from which the status shows the last shipment's age and warns about it."""

import json
import shutil
import time
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace

from nodes.common.files import atomic_write
from nodes.common.warning_codes import NodeWarning, WarningCode
from nodes.control.node_status import NodeStatus
from nodes.presentation.status import format_age
from orchestrator.config.paths import ClusterFolder
from orchestrator.supervisor.jobs import JobRecord, JobRunner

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
    backups_version: str = ""
    backup_names: list[str] = field(default_factory=list)
    """The contents of the last snapshot of the backups that restic has completed."""
    log_version: str = ""
    log_snapshot_s: float = 0.0
    pruned_s: float = 0.0
    prune_error: str = ""
    unsaved_keys_s: float = 0.0
    """When the last run found that the saved keys are out of date, if it did."""
    recovered_s: float = 0.0
    """When the cluster was recovered, if it has shipped no commit log since."""

    def list_safe_backups(self, setting: str) -> set[str]:
        """Return the backups that were shipped to ``setting``, unless a recovery might be unable to read them."""
        is_doubtful = setting != self.setting or self.prune_error or self.unsaved_keys_s or self.recovered_s
        return set() if is_doubtful else set(self.backup_names)


def has_restic() -> bool:
    """Return whether restic is installed."""
    return shutil.which("restic") is not None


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
    record: ShipmentRecord, job: JobRecord, *, keys_saved_s: float, uptime_s: float, now_s: float
) -> NodeWarning | None:
    """Return the most urgent warning, as ``problem: remedy``. ``uptime_s`` is how long the job has been active."""
    if job.error and not job.ended_s < record.done_s <= now_s:  # A later shipment by hand ends the warning.
        return NodeWarning(WarningCode.SHIPMENT_FAILED, f"the off-site shipment failed: {job.error}")
    if uptime_s > _OVERDUE_AFTER_S:
        if record.shipped_s and (age_s := abs(now_s - record.shipped_s)) > _OVERDUE_AFTER_S:
            text = f"the last off-site shipment is {format_age(age_s)} old: check the storage and the network"
            return NodeWarning(WarningCode.SHIPMENT_OVERDUE, text)
        if not (record.shipped_s and record.has_backup):
            text = "the off-site copy cannot bring the cluster back yet: run `cluster backup` and `cluster ship`"
            return NodeWarning(WarningCode.SHIPMENT_MISSING, text)
    if keys_saved_s < record.unsaved_keys_s:
        text = (
            "a recovery from the off-site copy needs keys that have not been saved: run `cluster keys save FILE`,"
            " and keep that file on another machine"
        )
        return NodeWarning(WarningCode.SAVED_KEYS_OUTDATED, text)
    return None


class ShipmentMonitor:
    """Compares the record of the shipments with the runs of their job."""

    def __init__(self, folder: ClusterFolder, runner: JobRunner) -> None:
        self._folder = folder
        self._runner = runner
        self._started_s = time.monotonic()

    def complete(self, gateway: NodeStatus) -> NodeStatus:
        """Add the age of the last shipment, and at most one warning, to the status of the gateway."""
        record, keys_saved_s, now_s = read_shipments(self._folder), 0.0, time.time()
        with suppress(OSError):
            keys_saved_s = self._folder.saved_keys_digest.stat().st_mtime
        uptime_s = time.monotonic() - self._started_s
        warning = check_shipments(
            record, self._runner.record, keys_saved_s=keys_saved_s, uptime_s=uptime_s, now_s=now_s
        )
        age_s = max(0.0, now_s - record.shipped_s) if record.shipped_s else None
        return replace(gateway, shipment_age_s=age_s, warnings=[*gateway.warnings, *filter(None, [warning])])
