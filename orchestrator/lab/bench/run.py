"""`cluster bench`: measure throughput, latency and cost under a load, then audit all records.

1. Each load runs on a temporary cluster with the same programs, durability and TLS as any other cluster.
2. The load generator pays on real connections. After a warm-up, the counters of every process are read at both
   ends of the measured window: CPU time, memory, fsyncs and bytes written.
3. The payments in flight complete, and all records are audited. If the audit fails, the load fails.

The callers share the machine with the nodes, so their cost is reported as well. Results are comparable only within
the same run.
"""

import asyncio
import json
import os
import platform
import statistics
import subprocess
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import psutil

from interbank.v1.operator_pb2 import GetStatusRequest
from nodes.common.errors import CommandError
from nodes.common.platform import IS_LINUX, fsync, written_bytes
from nodes.core.process_names import GATEWAY, LEDGER, POSTGRES, WEB
from nodes.telemetry.log_reader import format_time
from orchestrator.admin.client import connect_member
from orchestrator.admin.money.audit import audit_files, audit_running, bank_databases
from orchestrator.config.paths import ClusterFolder
from orchestrator.config.ports import reserve_port
from orchestrator.lab.bench.generator import (
    SLOTS_PER_S,
    CallStyle,
    GeneratorConfig,
    LoadGenerator,
    Samples,
    Window,
)
from orchestrator.lab.bench.shoppers import SHOP, CheckoutStyle, Shoppers
from orchestrator.lab.harness import checker
from orchestrator.lab.harness.cluster import ClusterHandle, ClusterSpec, TempCluster
from orchestrator.lab.harness.report import percentile, render_page
from orchestrator.lab.harness.workload import COMMITTED
from orchestrator.supervisor.lifecycle import postgres
from orchestrator.supervisor.process import module_command

_PAYERS = 4
_PAYEES = 1000
_SHOPPERS = 16
_WAITING_PAGES = 500
_OPENING_BALANCE = "1,000,000,000,000.00"
_MIN_WARM_UP_S = 0.5
_FSYNC_SAMPLES = 50
_MB = 2**20
_ROLES = ("gateway", "bank", "generator")
_PERCENTS = (*range(1, 100), 99.9, 100)
_HEADER = (
    "LOAD", "PAYMENTS/S", "P50 MS", "P95 MS", "P99 MS", "MAX MS",
    "CPU US: GATEWAY", "BANKS", "CALLERS", "MB: GATEWAY", "BANK", "FSYNCS/S", "AUDIT",
)  # fmt: skip


# -- loads ----------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class BenchLoad:
    """One benchmark load.

    ``callers`` concurrent callers log in as ``payers`` different users, and pay ``payees`` users at ``banks``
    banks.
    """

    name: str
    style: CallStyle
    callers: int
    batch: int = 1
    banks: int = 2
    payers: int = _PAYERS
    payees: int = _PAYEES
    history: int = 0
    """The number of payments on record before the load starts."""
    replicas: int = 0
    """The number of replicas of each node, on PostgreSQL. 0 means a single process on SQLite."""
    arrivals_per_s: float = 0
    """The total rate of an open-loop load, in payments per second. 0 selects a closed loop."""
    checkout: CheckoutStyle | None = None
    """If this is set, the callers are customers who complete whole checkouts in a browser."""

    @property
    def title(self) -> str:
        """A short description that is unique among the loads of a run."""
        parts = [self.name]
        if self.style is CallStyle.STREAM:
            parts.append(f"{self.batch:,} a message")
        elif self.callers > 1:
            parts.append(f"{self.callers} at once")
        if self.checkout and self.checkout.uses_passkeys:
            parts.append("passkeys")
        if self.history:
            parts.append(f"{self.history:,} before")
        if self.payees > _PAYEES:
            parts.append(f"{self.payees:,} accounts")
        return ", ".join(parts)

    @property
    def cluster_spec(self) -> ClusterSpec:
        """The temporary cluster for this load."""
        banks = [f"BANK{number:02}" for number in range(1, self.banks + 1)]
        balances = {f"payer-{number}": _OPENING_BALANCE for number in range(self.payers)}
        # The load saturates the machine. A slow one should show as latency, not as takeovers and declines.
        settings = "liveness: {hung_after: 5m}"
        spec = ClusterSpec(
            banks, balances, settings, "bench.local", self.replicas, lease_duration="10s", payment_timeout="30s"
        )
        if not self.checkout:
            return spec
        settings += "".join(f"\n{name}: {{address: localhost:{reserve_port()}}}" for name in WEB)
        return replace(spec, opening_balances=balances | {SHOP: "0"}, merchants=[SHOP], settings=settings)

    def generator_config(self, cluster: ClusterHandle, user: str = "") -> GeneratorConfig:
        """Return the load generator's settings.

        The cluster must be created from `cluster_spec`, unless ``user`` is given. That user can pay in any running
        cluster.
        """
        spec, config = self.cluster_spec, cluster.config
        return GeneratorConfig(
            address=config.addresses[GATEWAY],
            tls_files=cluster.tls_files,
            password=cluster.password,
            currency=config.currency,
            banks=cluster.require_payer(user) if user else spec.banks,
            payers=[user] if user else list(spec.opening_balances),
            payees=0 if user else self.payees,
            style=self.style,
            callers=self.callers,
            batch=self.batch,
            arrivals_per_s=self.arrivals_per_s,
        )


def make_loads(
    callers: int, batches: Sequence[int], banks: int = 2, accounts: int = _PAYEES, histories: Sequence[int] = ()
) -> list[BenchLoad]:
    """Return all loads with the given sizes, in the order in which they run."""
    largest = BenchLoad("batch", CallStyle.STREAM, callers=_PAYERS, batch=max(batches))
    return [
        BenchLoad("one", CallStyle.UNARY, callers=1),
        BenchLoad("unary", CallStyle.UNARY, callers=callers),
        BenchLoad("callers", CallStyle.CLIENT, callers=2 * callers, payers=1),
        *(replace(largest, batch=batch) for batch in sorted(batches)),
        replace(largest, name="hot-accounts", payers=2, payees=2),
        replace(largest, name="many-banks", banks=banks),
        replace(largest, name="many-accounts", payees=accounts),
        *(replace(largest, name="history", history=history) for history in sorted(histories)),
    ]


def make_checkout_loads(customers: int, *, uses_passkeys: bool = False) -> list[BenchLoad]:
    """Return the loads that consist of whole checkouts. ``customers`` is the size of a crowd."""
    usual = CheckoutStyle(uses_passkeys=uses_passkeys)
    return [
        BenchLoad(
            name,
            CallStyle.UNARY,
            callers=count,
            banks=1 if style.is_at_stall else 2,  # A member of a closed loop has one account.
            payers=count,
            payees=0,
            checkout=style,
        )
        for name, count, style in (
            ("checkout", _SHOPPERS, usual),
            ("stall", _SHOPPERS, CheckoutStyle(uses_passkeys=True, is_at_stall=True)),
            ("waiting-pages", _SHOPPERS, replace(usual, waiting_pages=_WAITING_PAGES)),
            ("crowd", customers, replace(usual, is_crowd=True)),
            ("crowd-one-address", customers, replace(usual, is_crowd=True, shares_address=True)),
        )
    ]


@contextmanager
def bench_cluster(
    load: BenchLoad, parent: Path, settings: str = "", configure: Callable[[ClusterFolder], None] = lambda _: None
) -> Iterator[TempCluster]:
    """Provide a serving temporary cluster with the payees and the earlier payments that the load needs.

    ``settings`` are additional lines of cluster.yaml. ``configure`` may change its files before they are read.
    """
    spec = load.cluster_spec
    with TempCluster(replace(spec, settings=f"{spec.settings}\n{settings}"), parent) as cluster:
        configure(cluster.folder)
        cluster.up(before_start=lambda: _preload(cluster, load))
        yield cluster


def _preload(cluster: TempCluster, load: BenchLoad) -> None:
    if load.checkout:
        return
    if load.replicas:  # PostgreSQL is not running yet, so the gateway orders the payees' accounts opened
        users = json.loads(cluster.config.users.read_bytes())["users"]
        payee = users[0] | {"accounts": dict.fromkeys(cluster.config.banks, 0)}
        users += (payee | {"name": f"payee-{number}"} for number in range(load.payees))
        cluster.config.users.write_text(json.dumps({"users": users}))
        return
    command = module_command(
        "orchestrator.lab.bench.preload",
        config=cluster.folder.config,
        payees=load.payees,
        payments=load.history,
        lifeline_fd=cluster.lifeline_fd,
    )
    done = subprocess.run(command, stderr=subprocess.PIPE, pass_fds=(cluster.lifeline_fd,), text=True, check=False)
    if done.returncode:
        raise CommandError(f"cannot write the earlier payments: {done.stderr.strip()}")


# -- measurement ----------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ProcessCost:
    """The resources that one process has used. ``role`` is the role of a node, or generator."""

    name: str
    role: str
    cpu_s: float
    rss_bytes: int
    fsyncs: int
    """The number of database commits, each of which is one fsync of the write-ahead log."""
    written_bytes: int


@dataclass(frozen=True, slots=True)
class BenchResult:
    """The result of one load."""

    load: BenchLoad
    window: Window
    costs: list[ProcessCost]
    not_committed: dict[str, int]
    """The number of payments with each outcome other than committed, even outside the measured window."""
    findings: list[str]

    def cpu_us_per_payment(self, role: str) -> float:
        """Return the CPU time per payment, in microseconds, summed over all processes with this role."""
        return sum(cost.cpu_s for cost in self.costs if cost.role == role) * 1e6 / (self.window.payments or 1)

    @property
    def cluster_cpu_us(self) -> float:
        """The CPU time per payment of all measured processes except the callers, in microseconds."""
        return sum(map(self.cpu_us_per_payment, {cost.role for cost in self.costs} - {"generator"}))

    def latency_ms(self, percent: float) -> float:
        """Return a percentile of the latency."""
        return percentile(self.window.latencies_ms, percent)


def measure(
    cluster: ClusterHandle, load: BenchLoad, for_s: float, progress: Callable[[str], None], user: str = ""
) -> BenchResult:
    """Measure a running cluster under a load, and then audit it.

    If ``user`` is given, that user pays between their own accounts. Otherwise the cluster must come from
    `bench_cluster`. In that case it is stopped before the audit, because auditing the files is faster. Raises
    `CommandError` or `interbank.ClientError`.
    """
    recorded = checker.count_committed(cluster)
    if load.checkout:
        progress("checking out")
        samples, window, costs = asyncio.run(measure_checkouts(cluster, load, for_s))
    else:
        config = load.generator_config(cluster, user)
        progress("logging in")
        with closing(_CostMeter(cluster, ignored=WEB)) as meter, LoadGenerator(config) as generator:
            progress("warming up")
            generator.run_for(max(_MIN_WARM_UP_S, for_s / 10))
            progress(f"measuring for {for_s:g} s")
            with meter.measuring(generator.pid):
                span = generator.run_for(for_s)
            samples = generator.stop()
        window, costs = samples.window(*span), meter.costs

    progress("auditing")
    findings = checker.check_in_doubt(cluster)
    findings += [] if samples.outcomes[COMMITTED] else ["no payment committed"]
    findings += checker.check_recorded(
        samples.outcomes.pop(COMMITTED, 0), checker.count_committed(cluster) - recorded
    )
    if user:
        report = audit_running(cluster.config)
    else:
        cluster.down()
        with postgres.running(cluster.config):
            report = audit_files(cluster.config.database(GATEWAY), bank_databases(cluster.config, {}))
    findings += checker.all_findings(checker.check_audit(report))
    return BenchResult(load, window, costs, dict(samples.outcomes), findings)


async def measure_checkouts(
    cluster: ClusterHandle, load: BenchLoad, for_s: float, shoppers_type: type[Shoppers] = Shoppers
) -> tuple[Samples, Window, list[ProcessCost]]:
    """Measure from the start of the first checkout to the end of the last, so that none is counted in part."""
    assert load.checkout
    samples, shoppers = Samples(), shoppers_type(cluster, load.callers, load.checkout)
    async with shoppers.prepared(samples):
        with closing(_CostMeter(cluster, ignored=())) as meter, meter.measuring(os.getpid()):
            from_s = time.monotonic()
            await shoppers.buy(for_s, samples)
            window = samples.window(from_s, time.monotonic())
    return samples, window, meter.costs


class _CostMeter:
    """Reads the counters of the nodes on this host, and of the generator."""

    def __init__(self, cluster: ClusterHandle, ignored: Collection[str]) -> None:
        self.costs: list[ProcessCost] = []
        config = cluster.config
        self._processes = {
            name: (node.role, node.pid)
            for name, node in cluster.nodes().items()
            if node.pid and name not in ignored
        }
        self._clients = {
            each.name: connect_member(config, each) for each in config.members if each.name in self._processes
        }

    def close(self) -> None:
        for client in self._clients.values():
            client.close()

    @contextmanager
    def measuring(self, generator_pid: int) -> Iterator[None]:
        """Set ``costs`` to what each process uses during the block."""
        # Status calls take time under load, so they stay outside the window and its CPU readings.
        fsyncs_before, before = self.count_fsyncs(), self.read_costs(generator_pid)
        yield
        after, fsyncs = self.read_costs(generator_pid), self.count_fsyncs() - fsyncs_before
        self.costs = [
            replace(
                last,
                cpu_s=last.cpu_s - first.cpu_s,
                fsyncs=fsyncs[last.name],
                written_bytes=last.written_bytes - first.written_bytes,
            )
            for first, last in zip(before, after, strict=True)
        ]

    def count_fsyncs(self) -> Counter[str]:
        return Counter({name: client.call(GetStatusRequest()).commits for name, client in self._clients.items()})

    def read_costs(self, generator_pid: int) -> list[ProcessCost]:
        """Return what each process has used since its start, without fsyncs. Raises `CommandError`."""
        costs = []
        for name, (role, pid) in {**self._processes, "callers": ("generator", generator_pid)}.items():
            try:
                process = psutil.Process(pid)
                cpu, memory, written = process.cpu_times(), process.memory_info(), written_bytes(pid)
                cpu_s = cpu.user + cpu.system
                for backend in process.children(recursive=True) if role in (POSTGRES, LEDGER, "gateway") else ():
                    with suppress(psutil.NoSuchProcess):
                        cpu_s += sum(backend.cpu_times()[:2])
            except psutil.NoSuchProcess as error:
                raise CommandError(f"{name} exited during the load; see its log") from error
            costs.append(ProcessCost(name, role, cpu_s, memory.rss, 0, written))
        return costs


def describe_machine(folder: Path) -> dict[str, Any]:
    """Return the machine's CPU count and memory, and the file system and fsync latency of ``folder``."""
    mounts = [
        each for each in psutil.disk_partitions(all=True) if folder.resolve().is_relative_to(each.mountpoint)
    ]
    fsyncs_ms = []
    with tempfile.TemporaryFile(buffering=0, dir=folder) as file:
        for _ in range(_FSYNC_SAMPLES):
            file.write(bytes(4096))
            started_s = time.perf_counter()
            fsync(file.fileno())
            fsyncs_ms.append((time.perf_counter() - started_s) * 1000)
    return {
        "at": format_time(time.time()),
        "cores": os.cpu_count(),
        "memory_bytes": psutil.virtual_memory().total,
        "python": platform.python_version(),
        "system": f"{platform.system()} {platform.release()}",
        "file_system": max(mounts, key=lambda each: len(each.mountpoint)).fstype if mounts else "unknown",
        "fsync_ms": round(statistics.median(fsyncs_ms), 3),
    }


# -- output ---------------------------------------------------------------------------


def summary_rows(results: Sequence[BenchResult]) -> list[tuple[str, ...]]:
    """Return a table with a header and a row for each load."""

    def row(result: BenchResult) -> tuple[str, ...]:
        largest_rss = (
            max((c.rss_bytes for c in result.costs if c.role == role), default=0) for role in _ROLES[:2]
        )
        return (
            result.load.title,
            f"{result.window.payments_per_s:,.0f}",
            *(f"{result.latency_ms(percent):.1f}" for percent in (50, 95, 99, 100)),
            *(f"{result.cpu_us_per_payment(role):.1f}" for role in _ROLES),
            *(f"{rss / _MB:.0f}" for rss in largest_rss),
            f"{sum(cost.fsyncs for cost in result.costs) / result.window.duration_s:,.0f}",
            "FAILED" if result.findings else "clean",
        )

    return [_HEADER, *map(row, results)]


def process_rows(result: BenchResult) -> list[tuple[str, ...]]:
    """Return a table with a header and a row for each process of a load."""
    payments = result.window.payments or 1
    rows = (
        (
            cost.name,
            f"{cost.cpu_s * 1e6 / payments:.1f}",
            f"{cost.cpu_s / result.window.duration_s:.0%}",
            f"{cost.rss_bytes / _MB:.0f}",
            *((f"{cost.fsyncs:,}", f"{payments / cost.fsyncs:.1f}") if cost.fsyncs else ("-", "-")),
            f"{cost.written_bytes / payments:,.0f}" if IS_LINUX else "-",
        )
        for cost in result.costs
    )
    return [("PROCESS", "CPU US/PAYMENT", "CPU", "MB", "FSYNCS", "PAYMENTS/FSYNC", "BYTES/PAYMENT"), *rows]


def describe_checkouts(results: Sequence[BenchResult]) -> list[str]:
    """Return a line for each load of whole checkouts, because the table omits the cost of the web servers."""
    return [
        f"{result.load.title}: {result.window.payments:,} paid and {sum(result.not_committed.values()):,} failed;"
        f" {result.window.payments_per_s:.1f} checkouts a second;"
        f" {result.cluster_cpu_us / 1000:.0f} ms of CPU each, including the console and the HTTP API"
        for result in results
        if result.load.checkout
    ]


def list_problems(results: Sequence[BenchResult]) -> list[str]:
    """Return a line for each outcome other than committed, and for each finding."""
    return [
        f"{result.load.title}: {line}"
        for result in results
        for line in (
            *(f"{count:,} {outcome}" for outcome, count in result.not_committed.items()),
            *result.findings,
        )
    ]


def results_to_json(results: Sequence[BenchResult], machine: dict[str, Any]) -> dict[str, Any]:
    """Return all measurements as plain values."""
    return {"machine": machine, "loads": [_result_to_json(result) for result in results]}


def _result_to_json(result: BenchResult) -> dict[str, Any]:
    load, window = result.load, result.window
    percents = {"p50": 50, "p95": 95, "p99": 99, "max": 100}
    return {
        "load": load.name,
        "title": load.title,
        "call": load.style,
        **{name: getattr(load, name) for name in ("callers", "batch", "banks", "payees", "history", "replicas")},
        "measured_s": round(window.duration_s, 3),
        "payments": window.payments,
        "payments_per_s": round(window.payments_per_s, 1),
        "latency_ms": {name: round(result.latency_ms(percent), 3) for name, percent in percents.items()},
        "not_committed": result.not_committed,
        "processes": [
            {
                **{name: getattr(cost, name) for name in ("name", "role", "rss_bytes", "fsyncs", "written_bytes")},
                "cpu_us_per_payment": round(cost.cpu_s * 1e6 / (window.payments or 1), 2),
            }
            for cost in result.costs
        ],
        "audit": {"is_clean": not result.findings, "findings": result.findings},
        "latency_curve_ms": [(round(result.latency_ms(each), 3), round(each / 100, 3)) for each in _PERCENTS],
        "payments_by_tenth_of_second": window.timeline,
    }


def write_report(folder: Path, results: Sequence[BenchResult], machine: dict[str, Any]) -> Path:
    """Write bench.html and bench.json for at least one result; return the path of the page."""
    by_title = {result.load.title: result for result in results}
    page = render_page(
        "bench.html.j2",
        machine=machine,
        rows=summary_rows(results),
        checkouts=describe_checkouts(results),
        problems=list_problems(results),
        throughput={title: [result.window.payments_per_s] for title, result in by_title.items()},
        cpu_us={title: list(map(result.cpu_us_per_payment, _ROLES)) for title, result in by_title.items()},
        percents=_PERCENTS,
        latencies_ms={title: [each.latency_ms(p) or None for p in _PERCENTS] for title, each in by_title.items()},
        timelines={title: _rates_over_time(result.window) for title, result in by_title.items()},
    )
    (folder / "bench.json").write_text(json.dumps(results_to_json(results, machine), indent=1) + "\n")
    (folder / "bench.html").write_text(page, encoding="utf-8")
    return folder / "bench.html"


def _rates_over_time(window: Window) -> tuple[list[float], list[int]]:
    times_s = [slot / SLOTS_PER_S for slot in range(len(window.timeline))]
    return times_s, [payments * SLOTS_PER_S for payments in window.timeline]
