"""``make bench-replicas``: on one machine, what a takeover, a restart and PostgreSQL cost."""

import statistics
import time
from collections import Counter
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from random import uniform

import click

from orchestrator.chaos.bench import BenchLoad, bench_cluster, describe_machine
from orchestrator.chaos.harness.checker import count_committed
from orchestrator.chaos.harness.cluster import ClusterHandle, ClusterSpec, TempCluster
from orchestrator.chaos.harness.generator import CallStyle
from orchestrator.chaos.harness.workload import COMMITTED, UNKNOWN, History, TransferWorker, Workload, new_request
from orchestrator.output.errors import CommandError
from orchestrator.proxy.addresses import GATEWAY
from tests.benchmarks.slices import System, alternate, audit, errors_as_messages, median, median_ratio, node_pids
from tests.benchmarks.table import format_table, judge
from tests.failover.judge import format_spread, measure_gaps

_BANKS = ("HDFC", "ICICI")
_PAYERS = [f"payer-{number}" for number in range(4)]
_PAUSE_S = 0.01
_TIMEOUT_S = 60.0
_LOADS = {
    "64 callers": BenchLoad("unary", CallStyle.UNARY, callers=64),
    "batches of 1,024": BenchLoad("batch", CallStyle.STREAM, callers=4, batch=1024),
}
_SQLITE = "SQLite"
_REPLICAS = {_SQLITE: 0, "PostgreSQL": 1, "PostgreSQL, two replicas": 2}


def measure_faults(scratch: Path, rounds: int) -> str:
    """Kill and freeze leaders, and restart every replica, while four clients pay. Return two tables."""
    balances = dict.fromkeys(_PAYERS, "1,000,000.00")
    spec = ClusterSpec(_BANKS, balances, "liveness: {hung_after: 5m}", "bench.local", replicas=2)
    with TempCluster(spec, scratch) as cluster:
        cluster.up()
        history = History()
        pay = {user: partial(new_request, f"{user}@{_BANKS[0]}", f"{user}@{_BANKS[1]}", 1) for user in _PAYERS}
        workers = [TransferWorker(user, user, cluster.connect, history, pay[user]) for user in _PAYERS]
        with closing(Workload(workers, _PAUSE_S)) as workload:
            workload.start()
            tables = [_restart_replicas(cluster, history, rounds), _fail_leaders(cluster, history, rounds)]
            if errors := workload.stop(_TIMEOUT_S):
                raise CommandError("; ".join(errors))
        click.echo(audit(cluster, sum(each.outcome == COMMITTED for each in history.attempts)), err=True)
    return "\n\n".join(tables)


def _fail_leaders(cluster: ClusterHandle, history: History, rounds: int) -> str:
    lines = []
    for role, node in ((GATEWAY, GATEWAY), ("bank", _BANKS[0])):
        for title, action in (("killed", "kill"), ("frozen", "pause")):
            faults_s = []
            for _ in range(rounds):
                time.sleep(uniform(1.0, 1.5))  # any phase of the lease, and within the supervisor's start limit
                leader = cluster.leader(node)
                cluster.control(action, leader)
                faults_s.append(history.now_s())
                history.wait_for_commits(_BANKS, faults_s[-1], _TIMEOUT_S)
                if action == "pause":
                    cluster.control("resume", leader)
                cluster.restore_service()
            gaps = measure_gaps(list(history.attempts), faults_s)
            verdict = judge(statistics.median(gaps), 3, is_maximum=True)
            lines.append([f"{role} {title}", *format_spread(gaps), verdict])
    return format_table(["leader", "s to the next payment", "max", "target"], lines)


def _restart_replicas(cluster: ClusterHandle, history: History, rounds: int) -> str:
    lines = []
    for node in (GATEWAY, *_BANKS):
        history.wait_for_commits(_BANKS, history.now_s(), _TIMEOUT_S)
        first = len(history.attempts)
        for _ in range(rounds):
            cluster.run("restart", node)
        history.wait_for_commits(_BANKS, history.now_s(), _TIMEOUT_S)
        attempts = history.attempts[first:]
        outcomes = Counter(each.outcome for each in attempts)
        counts = outcomes.pop(COMMITTED), outcomes.pop(UNKNOWN, 0), outcomes.total()
        longest = f"{max(each.ended_s - each.sent_s for each in attempts):.1f}"
        lines.append([node, longest, *(f"{count:,}" for count in counts), judge(counts[2], 0, is_maximum=True)])
    heading = ["each replica restarted", "longest call, s", "committed", "calls repeated", "failed", "target"]
    return format_table(heading, lines)


def measure_rates(scratch: Path, rounds: int, slice_s: float) -> str:
    """Let a cluster of each kind take turns under each load. Return a table."""
    lines = []
    with ExitStack() as stack:
        clusters = {
            name: stack.enter_context(bench_cluster(replace(_LOADS["64 callers"], replicas=replicas), scratch))
            for name, replicas in _REPLICAS.items()
        }
        pids = {name: node_pids(cluster) for name, cluster in clusters.items()}
        openings = {name: count_committed(cluster) for name, cluster in clusters.items()}
        systems = {name: System(name, list(pids[name].values())) for name in clusters}
        for title, load in _LOADS.items():
            click.echo(f"measuring {title}", err=True)
            with ExitStack() as generators:
                contestants = {
                    name: generators.enter_context(systems[name].load(load.generator_config(cluster), slice_s))
                    for name, cluster in clusters.items()
                }
                slices = alternate(contestants, rounds)
            for name, cluster in clusters.items():
                ratio = median_ratio(slices[name], slices[_SQLITE]).payments_per_s
                comparison = (
                    ["", ""] if name == _SQLITE else [f"**{ratio:.2f}**", judge(ratio, 0.5, is_maximum=False)]
                )
                leaders = {cluster.leader(node) for node in cluster.config.nodes} if _REPLICAS[name] > 1 else ()
                cpu_us = systems[name].take_cpu_us()
                costs = (f"{each}{'†' * (each in leaders)} {cpu_us[pid]:,.0f}" for each, pid in pids[name].items())
                rate = f"{median(slices[name]).payments_per_s:,.0f}"
                lines.append([f"{title}, {name}", rate, *comparison, ", ".join(costs)])
        for name, cluster in clusters.items():
            click.echo(f"{name}: {audit(cluster, openings[name] + systems[name].committed)}", err=True)
    return format_table(["load", "payments/s", "ratio", "target", "CPU µs per payment († leads)"], lines)


@click.command(context_settings={"show_default": True})
@click.option(
    "--only",
    type=click.Choice(["faults", "rate"]),
    help="Run only one part of the benchmark: `faults` measures failovers and rolling restarts, and `rate`"
    " measures the payment rate. By default, both parts run.",
)
@click.option(
    "--rounds",
    type=click.IntRange(1),
    default=5,
    help="The number of times that each fault and each measurement of the rate is repeated.",
)
@click.option(
    "--slice",
    "slice_s",
    type=click.FloatRange(0.1),
    default=2.0,
    help="The duration of each measurement of the payment rate, in seconds.",
)
@click.option(
    "--scratch",
    type=click.Path(path_type=Path),
    default="/var/tmp",
    help="The directory in which to create the temporary clusters.",
)
@errors_as_messages()
def main(*, only: str | None, rounds: int, slice_s: float, scratch: Path) -> None:
    """Measure failovers, rolling restarts and the payment rate of a replicated cluster on PostgreSQL.

    The clusters are audited afterwards, and the results are printed as Markdown tables.
    """
    machine = describe_machine(scratch)
    if only != "rate":
        click.echo(measure_faults(scratch, rounds) + "\n")
    if only != "faults":
        click.echo(measure_rates(scratch, rounds, slice_s) + "\n")
    click.echo(
        f"{machine['cores']} cores shared with the callers, fsync of {machine['fsync_ms']:.2f} ms."
        f" Medians of {rounds} rounds."
    )


if __name__ == "__main__":
    main()
