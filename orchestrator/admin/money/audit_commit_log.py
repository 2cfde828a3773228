"""The part of a full audit that verifies the commit logs, so that damage is found before a recovery needs them."""

from pathlib import Path

from nodes.audit.checks import AuditReport
from nodes.audit.reconcile import Finding
from nodes.common.hung_disk import within_timeout
from nodes.common.location import LogLocation
from nodes.core.process_names import GATEWAY
from nodes.storage.commit_log import (
    LogDamaged,
    LogFault,
    list_timelines,
    read_head,
    read_log,
    read_starts,
    recorded_positions,
)
from orchestrator.config.topology import ClusterConfig
from orchestrator.pki.hmac_keys import explain_lost_key, read_hmac_key

_CHECK = "commit log"


def audit_commit_logs(report: AuditReport, config: ClusterConfig, *, is_running: bool) -> AuditReport:
    """Return ``report`` with the findings and warnings about every replica's log, unless it is incremental."""
    if report.is_incremental:
        return report
    folder = config.folder
    results: list[tuple[list[str], list[str]]]
    if config.deployment:
        results = [([], ["not verified, because the gateway is deployed and its log is on another host"])]
    elif key := read_hmac_key(folder, folder.commit_log_key):
        results = [check_commit_log(location, key, is_running=is_running) for location in config.commit_logs()]
    else:
        problem = explain_lost_key(folder, folder.commit_log_key)
        results = [([], [f"not verified, because {folder.commit_log_key} {problem}"])]
    findings = [Finding(_CHECK, GATEWAY, message) for messages, _ in results for message in messages]
    warnings = [Finding(_CHECK, GATEWAY, message) for _, messages in results for message in messages]
    return report._replace(findings=[*report.findings, *findings], warnings=[*report.warnings, *warnings])


def check_commit_log(location: LogLocation, key: bytes, *, is_running: bool) -> tuple[list[str], list[str]]:
    """Verify all segments and both head files of one log, and return the messages of findings and of warnings."""
    folder = location.folder
    try:
        timelines = within_timeout(folder, lambda: list_timelines(folder))
        written_heads = [path for path in location.head_files if path.exists() and path.stat().st_size]
    except OSError as error:
        return [], [f"{folder} was not verified: {error.strerror}"]
    if not timelines:
        return [], [f"not verified, because {folder} contains no log on this host"]
    positions, is_authenticated = recorded_positions(location, key)
    if not (is_authenticated or is_running):
        return [], [
            f"{folder} was not verified, because it was written with another key: start the"
            " gateway, which writes a new log"
        ]
    findings = [
        f"{path} is damaged or forged: restart the gateway, which writes the file again"
        for path in written_heads
        if not read_head(path, key)
    ]
    warnings = []
    newest = max((position.timeline for position in positions.values()), default=0)
    for timeline in timelines:
        damage = _find_damage(folder, timeline, key)
        if damage is None or damage.fault is LogFault.TORN:
            continue
        if timeline < newest:
            warnings.append(f"{damage}. That timeline was abandoned, so you can delete {folder}/{timeline}.log*")
        else:
            findings.append(
                f"{damage}. A recovery could not read past that point: take a backup, and then move {folder}"
                " away, so that the gateway writes a new log from its database"
            )
    # A running gateway reports its log's lag in `cluster status`.
    end = positions.get(folder)
    if not (is_running or findings) and any(not end or other.is_after(end) for other in positions.values()):
        warnings.append(f"{folder} lacks the newest commits: start the gateway, which adds them")
    return findings, warnings


def _find_damage(folder: Path, timeline: int, key: bytes) -> LogDamaged | None:
    while True:
        oldest = next(read_starts(folder, timeline, key), None)
        items = read_log(folder, timeline, key, label="verifying the commit log")
        damage = next((item for item in items if isinstance(item, LogDamaged)), None)
        # `cluster backup --keep` may have deleted segments after they were listed.
        if damage is None or oldest == next(read_starts(folder, timeline, key), None):
            return damage
