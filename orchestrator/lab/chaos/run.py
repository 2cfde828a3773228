"""`cluster chaos run`: put a cluster under load, inject a schedule of faults, and check the result.

1. The workload orders every kind of transaction, and records a history. Two more clients pay from outboxes.
2. The nemesis injects the faults at their scheduled times.
3. After all faults have ended, new payments must commit at every bank, and pending payments must be decided.
4. The cluster is stopped, and the checker compares the history with the databases.

A run without a committed payment or without an injected fault fails, because it proves nothing.

Sources: Jepsen (bank test, histories, nemeses), TigerBeetle's Vortex, etcd's robustness tests.
"""

import json
import shlex
import shutil
import time
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from random import Random

from interbank import GroupOrder, PaymentOrder
from nodes.common.errors import CommandError
from nodes.common.waiting import poll
from nodes.control.client import SupervisorNotRunning, SupervisorTimeout
from nodes.core.process_names import GATEWAY, POSTGRES
from nodes.telemetry.log_reader import LogFilter, format_time, read_last
from orchestrator.admin.money.audit import audit_running, bank_databases
from orchestrator.config.topology import require_test_profile
from orchestrator.lab.chaos.nemesis import FaultEvent, Nemesis, Schedule
from orchestrator.lab.harness import checker, checkout, kinds
from orchestrator.lab.harness.checker import Verdict
from orchestrator.lab.harness.cluster import ClusterHandle, ClusterSpec
from orchestrator.lab.harness.outbox_client import OutboxClients
from orchestrator.lab.harness.report import percentile, render_junit, render_page
from orchestrator.lab.harness.workload import (
    COMMITTED,
    DECLINED,
    OUTCOMES,
    UNKNOWN,
    Attempt,
    DuplicateWorker,
    History,
    ReadYourWritesWorker,
    SharedRequests,
    TransferWorker,
    Worker,
    Workload,
    new_request,
)
from orchestrator.supervisor.lifecycle import postgres

BANKS = ("HDFC", "ICICI", "SBI")
TRANSFER_USERS = tuple(f"transfer-{number}" for number in range(4))
_READER_USERS = ("reader-0", "reader-1")
OUTBOX_USERS = ("outbox-0", "outbox-1")
HOT_USER, _HOT_WORKERS = "hot", 3
_DUPLICATE_USER, _DUPLICATE_WORKERS = "duplicate", 4
_CHECKOUT_WORKERS = 2
_OPENING_MINOR = 1_000_000_000
_HOT_OPENING_MINOR = 10_000
"""So little that payments often lack funds, which gives concurrent workers a chance to spend it twice."""

_MAX_EVENTS = 1_000_000
_MIN_INTERVAL_S = 0.5
_MAX_INTERVALS = 300


# -- statistics -----------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Interval:
    """Statistics for the payments that committed in the interval that ends at ``at_s``.

    The latencies are None if no payment committed.
    """

    at_s: float
    payments_per_s: float
    p50_ms: float | None
    p99_ms: float | None


@dataclass(frozen=True, slots=True)
class RecoveryTime:
    """The time from a kill until a new payment involving the killed node committed.

    ``took_s`` is None if no such payment committed.
    """

    victim: str
    at_s: float
    took_s: float | None
    is_isolated: bool
    """Whether the kill was the only active fault during the recovery."""


@dataclass(frozen=True, slots=True)
class RunStats:
    """The statistics of a run. A payment counts once, however often it was sent."""

    duration_s: float
    acknowledged: int
    committed: int
    declined: int
    declines: dict[str, int]
    """The number of declined payments for each reason."""
    replayed: int
    """The number of responses that repeated an earlier outcome."""
    unknown: int
    """The number of attempts that did not return an outcome."""
    settled: int
    """The number of payments whose outcome was unknown at first and was acknowledged later."""
    p50_ms: float
    p99_ms: float
    faults: dict[str, int]
    """The number of injected faults of each kind."""
    skipped_faults: int
    recoveries: list[RecoveryTime]
    intervals: list[Interval]

    @property
    def recovery_s(self) -> list[float]:
        """The recovery times of the kills that overlapped with no other fault, in ascending order."""
        return sorted(each.took_s for each in self.recoveries if each.took_s is not None and each.is_isolated)


def compute_stats(history: Sequence[Attempt], events: Sequence[FaultEvent], duration_s: float) -> RunStats:
    """Compute the statistics. The latency of a payment runs from its first attempt to its first outcome."""
    attempts = sorted((each for each in history if not each.is_conflict), key=lambda each: each.ended_s)
    first_outcomes: dict[str, Attempt] = {}
    first_sent_s: dict[str, float] = {}
    for attempt in attempts:
        key = attempt.request.payment_id
        first_sent_s[key] = min(attempt.sent_s, first_sent_s.get(key, attempt.sent_s))
        if attempt.outcome in OUTCOMES:
            first_outcomes.setdefault(key, attempt)
    commits = [each for each in first_outcomes.values() if each.outcome == COMMITTED]
    latencies = [(each.ended_s, 1000 * (each.ended_s - first_sent_s[each.request.payment_id])) for each in commits]
    ordered_ms = sorted(ms for _, ms in latencies)
    declines = Counter(each.detail for each in first_outcomes.values() if each.outcome == DECLINED)
    unknown = [each.request.payment_id for each in attempts if each.outcome == UNKNOWN]
    injected = [event for event in events if not event.error]
    return RunStats(
        duration_s=duration_s,
        acknowledged=len(first_outcomes),
        committed=len(commits),
        declined=declines.total(),
        declines=dict(declines.most_common()),
        replayed=sum(each.outcome in OUTCOMES for each in attempts) - len(first_outcomes),
        unknown=len(unknown),
        settled=len(first_outcomes.keys() & unknown),
        p50_ms=percentile(ordered_ms, 50),
        p99_ms=percentile(ordered_ms, 99),
        faults=dict(Counter(event.step.kind for event in injected).most_common()),
        skipped_faults=len(events) - len(injected),
        recoveries=_recovery_times(commits, injected),
        intervals=_intervals(latencies, duration_s),
    )


def _recovery_times(commits: Sequence[Attempt], events: Sequence[FaultEvent]) -> list[RecoveryTime]:
    commits = sorted(commits, key=lambda each: each.sent_s)
    recoveries = []
    for event in events:
        if event.killed_s is None:
            continue
        target = event.step.target
        later = commits[bisect_left(commits, event.killed_s, key=lambda each: each.sent_s) :]
        ends_s = [each.ended_s for each in later if target in ("", GATEWAY, POSTGRES, *each.banks)]
        recovered_s = min(ends_s, default=event.killed_s)
        is_isolated = not any(
            other is not event and other.step.kind != "kill-client"
            for other in events
            if other.started_s < recovered_s and other.ended_s > event.started_s
        )
        took_s = round(recovered_s - event.killed_s, 3) if ends_s else None
        recoveries.append(RecoveryTime(target or event.step.kind, round(event.started_s, 3), took_s, is_isolated))
    return recoveries


def _intervals(latencies: Sequence[tuple[float, float]], duration_s: float) -> list[Interval]:
    """Group (time of the commit, latency in ms) by time. The first interval is the empty one that ends at 0."""
    length_s = max(_MIN_INTERVAL_S, duration_s / _MAX_INTERVALS)
    groups: list[list[float]] = [[] for _ in range(int(duration_s / length_s) + 1)]
    for ended_s, latency_ms in sorted(latencies, key=lambda pair: pair[1]):
        if (index := int(ended_s / length_s) + 1) < len(groups):
            groups[index].append(latency_ms)
    return [
        Interval(
            index * length_s, len(group) / length_s, percentile(group, 50) or None, percentile(group, 99) or None
        )
        for index, group in enumerate(groups)
    ]


# -- the run --------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class RunResult:
    """The result of a run on the cluster whose cluster.yaml is ``config``."""

    schedule: Schedule
    events: list[FaultEvent]
    verdicts: list[Verdict]
    stats: RunStats
    history: History
    config: Path

    @property
    def is_passed(self) -> bool:
        """Whether every check passed."""
        return all(each.is_passed for each in self.verdicts)

    def to_json(self) -> dict[str, object]:
        """Return the verdicts and the statistics as plain values."""
        stats = asdict(self.stats)
        del stats["intervals"]
        recovery = {f"recovery_p{percent}_s": percentile(self.stats.recovery_s, percent) for percent in (50, 99)}
        return {
            "is_passed": self.is_passed,
            "seed": self.schedule.seed,
            "checks": [each._asdict() for each in self.verdicts],
            "stats": stats | recovery,
        }

    def write_report(self, folder: Path) -> None:
        """Write the HTML report, JUnit XML, verdicts, faults, history and replay files into ``folder``."""
        folder.mkdir(parents=True, exist_ok=True)
        replay = shlex.join(["cluster", "chaos", "run", str(folder / "schedule.json")])
        bands = [(event.started_s, event.ended_s) for event in self.events if not event.error]
        files = {
            "index.html": render_page("run.html.j2", result=self, bands=bands, replay=replay),
            "junit.xml": render_junit(
                f"chaos run, seed {self.schedule.seed}", self.verdicts, self.stats.duration_s
            ),
            "verdict.json": json.dumps({**self.to_json(), "replay": replay}, indent=1),
            "schedule.json": self.schedule.to_json(),
            "faults.json": json.dumps([asdict(event) for event in self.events], indent=1),
        }
        for name, text in files.items():
            (folder / name).write_text(text, encoding="utf-8")
        self.history.save(folder / "history.jsonl")
        if not folder.samefile(self.config.parent):
            shutil.copy(self.config, folder)


def cluster_spec(banks: Sequence[str], *, is_replicated: bool = False) -> ClusterSpec:
    """Return the temporary cluster for a run, which has a user for each kind of worker."""
    users = (*TRANSFER_USERS, *_READER_USERS, *OUTBOX_USERS, _DUPLICATE_USER)
    balances = {**dict.fromkeys(users, _OPENING_MINOR), HOT_USER: _HOT_OPENING_MINOR}
    # Not even a slow machine leaves a node silent for so long, so a node that counts as hung has a bug.
    settings = "profile: test\nliveness: {hung_after: 30s}"
    opening = {user: f"{minor / 100:.2f}" for user, minor in balances.items()}
    replicas = 2 if is_replicated else 0
    opening |= kinds.BALANCES | checkout.BALANCES
    return ClusterSpec(
        banks, opening, settings, "chaos.local", replicas, limits=kinds.LIMITS, merchants=[checkout.MERCHANT]
    )


def validate_existing(cluster: ClusterHandle, user: str) -> None:
    """Raise unless the running cluster allows faults, ``user`` can pay there, and its records agree."""
    require_test_profile(cluster.config, "chaos runs")
    cluster.require_payer(user)
    cluster.connect(user).close()  # a wrong password would look like payments that never complete
    if findings := checker.all_findings(checker.check_audit(audit_running(cluster.config))):
        raise CommandError(
            f"the records disagree even before the run (see `cluster audit`): {'; '.join(findings[:3])}"
        )


def run_chaos(cluster: ClusterHandle, schedule: Schedule, log: Callable[[str], None], user: str = "") -> RunResult:
    """Start the cluster, inject the scheduled faults under load, and then stop and check the cluster.

    If ``user`` is empty, the cluster must be newly created from `cluster_spec`. Otherwise, the cluster must have
    passed `validate_existing`, and all payments are made between that user's own accounts. Raises `CommandError`.
    """
    since = LogFilter(since=format_time(time.time()))
    with ExitStack() as cleanup:
        cleanup.callback(cluster.down)
        cluster.up()
        banks = cluster.require_payer(user) if user else schedule.banks
        history = History()
        if not user:  # the folder of a temporary cluster is kept after an error
            cleanup.callback(history.save, cluster.folder.root / "history.jsonl")
        workload = Workload(make_workers(cluster, history, schedule.seed, banks, user))
        outboxes = OutboxClients(cluster, () if user else OUTBOX_USERS)
        for clients in (outboxes, workload):
            cleanup.callback(clients.close)
            clients.start()
        events = Nemesis(cluster, history.now_s, outboxes.kill).run(schedule, log)
        duration_s = history.now_s()
        log(f"{duration_s:5.1f} s  all faults have ended; waiting for the outcome of every payment")
        errors = []
        try:
            cluster.restore_service()
            history.wait_for_commits(banks, history.now_s())
        except (CommandError, SupervisorNotRunning, SupervisorTimeout) as error:
            errors.append(f"after all faults had ended: {error}")
        errors += [*workload.stop(), *outboxes.stop()]
        verdicts = [] if user else [checker.check_balances(cluster, history)]
        errors += checker.check_in_doubt(cluster)
        replicas = cluster.config.members_of(GATEWAY) if schedule.is_replicated else []
        logs = [cluster.folder.transaction_log(replica.name) for replica in replicas]
        # A follower writes its file a moment after the leader.
        poll(lambda: len({path.exists() and path.stat().st_size for path in logs}) < 2)

    log("the cluster has stopped; checking the databases")
    folder, attempts = cluster.folder, [*history.attempts, *outboxes.attempts()]
    databases = cluster.config.database(GATEWAY), bank_databases(cluster.config, {})
    with postgres.running(cluster.config):
        verdicts += checker.check_databases(
            *databases, attempts, is_complete=not user, transaction_logs=logs, history=None if user else history
        )
    verdicts += [
        *checker.check_history(attempts, history.reads, may_lack_funds=user or HOT_USER, errors=errors),
        checker.check_exits([line.fields for line in read_last(folder.logs, ["supervisor"], since, _MAX_EVENTS)]),
        checker.check_injections(len(events), [f"{each.step}: {each.error}" for each in events if each.error]),
    ]
    stats = compute_stats(history.attempts, events, duration_s)
    return RunResult(schedule, events, verdicts, stats, history, folder.config)


def make_workers(
    cluster: ClusterHandle, history: History, seed: int, banks: Sequence[str], user: str = ""
) -> list[Worker]:
    """Return the workers for a run.

    If ``user`` is given, only the workers that need no dedicated accounts are returned, and they all act as that
    user.
    """
    hot_user, duplicate_user, connect = user or HOT_USER, user or _DUPLICATE_USER, cluster.connect

    def request(payer: str, payee: str, amount_minor: int) -> PaymentOrder:
        return replace(new_request(payer, payee, amount_minor), currency=cluster.config.currency)

    def spend_hot_account(random: Random) -> PaymentOrder:
        """Spend from the hot account faster than the user's other accounts refill it."""
        accounts = [f"{hot_user}@{banks[0]}", f"{hot_user}@{random.choice(banks[1:])}"]
        payer, payee = accounts if random.random() < 0.6 else reversed(accounts)
        return request(payer, payee, random.randint(500, 2500))

    def pay_own_account(random: Random) -> PaymentOrder:
        payer, payee = (f"{duplicate_user}@{bank}" for bank in random.sample(banks, 2))
        return request(payer, payee, random.randint(1, 99))

    def pay_anybody(payer: str, payer_banks: Sequence[str], random: Random) -> PaymentOrder:
        account = f"{payer}@{random.choice(payer_banks)}"
        payees = [f"{payee}@{bank}" for payee in TRANSFER_USERS for bank in banks]
        return request(
            account, random.choice([each for each in payees if each != account]), random.randint(1, 500)
        )

    def pay_all_banks(payer: str, random: Random) -> GroupOrder:
        account = f"{payer}@{random.choice(banks)}"
        payee = random.choice([name for name in TRANSFER_USERS if name != payer])
        return GroupOrder.create(request(account, f"{payee}@{bank}", random.randint(1, 500)) for bank in banks)

    shared = SharedRequests(partial(pay_own_account, Random(f"{seed}/duplicate")))
    workers: list[Worker] = [
        DuplicateWorker(f"duplicate-{n}", duplicate_user, connect, history, shared)
        for n in range(_DUPLICATE_WORKERS)
    ]
    for name in (f"hot-{number}" for number in range(_HOT_WORKERS)):
        workers.append(
            TransferWorker(name, hot_user, connect, history, partial(spend_hot_account, Random(f"{seed}/{name}")))
        )
    if user:
        return workers
    for name in TRANSFER_USERS:
        generate = partial(pay_anybody, name, banks, Random(f"{seed}/{name}"))
        workers.append(TransferWorker(name, name, connect, history, generate))
    generate_group = partial(pay_all_banks, TRANSFER_USERS[0], Random(f"{seed}/groups"))
    workers.append(TransferWorker("groups", TRANSFER_USERS[0], connect, history, generate_group))
    for name in _READER_USERS:
        generate = partial(pay_anybody, name, banks[:1], Random(f"{seed}/{name}"))
        workers.append(ReadYourWritesWorker(name, connect, history, generate, _OPENING_MINOR))
    workers += (checkout.CheckoutWorker(f"checkout-{n}", cluster, history, seed) for n in range(_CHECKOUT_WORKERS))
    return workers + kinds.make_kind_workers(cluster, history, seed)
