"""The verdict on a run, from the databases and the clients' history alone."""

import statistics
from collections.abc import Sequence
from itertools import pairwise
from math import inf
from pathlib import Path

from nodes.core.process_names import GATEWAY
from orchestrator.config.topology import ClusterConfig
from orchestrator.lab.chaos.run import HOT_USER
from orchestrator.lab.harness import checker
from orchestrator.lab.harness.checker import Verdict
from orchestrator.lab.harness.workload import COMMITTED, UNKNOWN, Attempt, History


def judge(
    config: ClusterConfig, attempts: Sequence[Attempt], history: History, errors: Sequence[str] = ()
) -> list[Verdict]:
    """Check a cluster whose nodes are stopped.

    ``attempts`` has every payment that was ever requested; ``history`` the reads and all other calls.
    """
    banks = {bank: config.database(bank) for bank in config.banks}
    logs = [config.folder.transaction_log(member.name) for member in config.members_of(GATEWAY)]
    unequal = (f"{path} differs from {logs[0]}" for path in logs if _read(path) != _read(logs[0]))
    gateway = config.database(GATEWAY)
    return [
        *checker.check_databases(
            gateway, banks, attempts, is_complete=True, transaction_logs=logs, history=history
        ),
        checker.verdict("equal logs", "these files are equal byte for byte", len(logs), unequal),
        *checker.check_history(attempts, history.reads, may_lack_funds=HOT_USER, errors=errors),
    ]


def _read(path: Path) -> bytes:
    return path.read_bytes() if path.exists() else b""


def measure_gaps(attempts: Sequence[Attempt], faults_s: Sequence[float]) -> list[float]:
    """Return the seconds from each fault until a payment between two banks, first sent after it, had committed."""
    begun_s: dict[str, float] = {}
    for each in sorted(attempts, key=lambda each: each.sent_s):
        begun_s.setdefault(each.request.payment_id, each.sent_s)
    commits = [
        (begun_s[each.request.payment_id], each.ended_s)
        for each in attempts
        if each.outcome == COMMITTED and len(set(each.banks)) == 2
    ]
    return [min((ended for begun, ended in commits if begun >= at_s), default=inf) - at_s for at_s in faults_s]


def measure_stall(attempts: Sequence[Attempt], from_s: float, until_s: float) -> float:
    """Return the longest time in this period for which one of the clients received no outcome."""
    answered_s: dict[str, list[float]] = {attempt.client: [from_s, until_s] for attempt in attempts}
    for attempt in attempts:
        if attempt.outcome != UNKNOWN and from_s < attempt.ended_s < until_s:
            answered_s[attempt.client].append(attempt.ended_s)
    return max(later - earlier for times in answered_s.values() for earlier, later in pairwise(sorted(times)))


def format_spread(seconds: Sequence[float]) -> list[str]:
    """Return two cells of a table: the median and the maximum."""
    return [f"{summarize(seconds):.1f}" if seconds else "" for summarize in (statistics.median, max)]
