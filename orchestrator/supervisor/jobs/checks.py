"""The results of the weekly full audit and of the monthly rehearsal, from which the status warns.

The commands record these results themselves, whoever has started them. A warning therefore lasts until the same
check passes, and an ordinary backup does not end it.
"""

import json
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from nodes.common.files import atomic_write
from nodes.telemetry.warning_codes import NodeWarning, WarningCode
from orchestrator.config.paths import ClusterFolder
from orchestrator.supervisor.jobs.schedule import JobRecord


class CheckResult(NamedTuple):
    """The Unix time at which a check last ended, or 0, and its warning unless it has passed."""

    ended_s: float = 0.0
    warning: NodeWarning | None = None


def read_result(path: Path) -> CheckResult:
    """Return the result in ``path``, which is empty if the file is missing or damaged."""
    with suppress(OSError, ValueError, TypeError, KeyError):
        saved = json.loads(path.read_bytes())
        warning = NodeWarning(WarningCode(saved["code"]), saved["text"]) if "code" in saved else None
        return CheckResult(float(saved["ended_s"]), warning)
    return CheckResult()


def write_result(path: Path, warning: NodeWarning | None) -> None:
    """Record that a check has just ended. A full disk is ignored, because the command prints its result too."""
    found = {"code": warning.code, "text": warning.text} if warning else {}
    with suppress(OSError):
        atomic_write(path, json.dumps({"ended_s": time.time(), **found}).encode())


def describe_failed_rehearsal(cause: object) -> NodeWarning:
    """Return the warning about a rehearsal. ``cause`` includes the remedy."""
    text = f"the last rehearsal failed: {cause}; then run `cluster recover --rehearse`"
    return NodeWarning(WarningCode.REHEARSAL_FAILED, text)


def list_failed_checks(folder: ClusterFolder, rehearsal_job: JobRecord) -> list[NodeWarning]:
    """Return the warnings of the last full audit and of the last rehearsal."""
    ended_s, rehearsal = read_result(folder.rehearsal_result)
    if rehearsal_job.error and not (rehearsal or rehearsal_job.ended_s < ended_s <= time.time()):
        rehearsal = describe_failed_rehearsal(rehearsal_job.error)  # A killed command has recorded nothing.
    return list(filter(None, (read_result(folder.audit_result).warning, rehearsal)))
