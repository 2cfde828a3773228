"""``make bench-banks``: how the costs of payments and of an operator's commands grow with the number of banks.

The clusters run one after the other, because a hundred idle banks would slow the others on a small machine.
"""

import math
import statistics
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path

import click

from orchestrator.chaos.bench import BenchLoad, bench_cluster
from orchestrator.chaos.harness.generator import CallStyle
from orchestrator.ops.admin_client import connect_gateway
from orchestrator.proxy.addresses import GATEWAY
from tests.benchmarks import slices
from tests.benchmarks.table import format_table

_UNARY = BenchLoad("64 callers", CallStyle.UNARY, callers=64, payees=100)
_BATCH = replace(_UNARY, name="batches of 1,024", style=CallStyle.STREAM, callers=4, batch=1024)
_COMMANDS = {
    "status": (),
    "settlement positions": (),
    "settlement close": (),
    "settlement settle": ("1", "--reference", "benchmark"),
    "audit": (),
    "backup": ("backup",),
}


def _measure(banks: int, rounds: int, slice_s: float, scratch: Path) -> Iterator[tuple[str, float]]:
    """Yield each cost of one cluster with its title, and audit the cluster. Raises `CommandError`."""
    started_s = time.monotonic()
    with bench_cluster(replace(_UNARY, banks=banks), scratch) as cluster:
        yield "start, s", time.monotonic() - started_s
        pids = slices.node_pids(cluster)
        system = slices.System(f"{banks} banks", list(pids.values()))
        idle = system.measure_idle(rounds * slice_s)
        yield "idle: CPU ms/s of all nodes", 1000 * sum(idle.values())
        for load in (_UNARY, _BATCH):
            with system.load(replace(load, banks=banks).generator_config(cluster), slice_s) as measure:
                rate = slices.median([measure() for _ in range(rounds)]).payments_per_s
            # A hundred idle banks can fill a core, which would otherwise be charged to fewer and fewer payments.
            cpu_us = {pid: total_us - idle[pid] * 1e6 / rate for pid, total_us in system.take_cpu_us().items()}
            yield f"{load.name}: payments/s", rate
            yield f"{load.name}: CPU µs of the gateway", cpu_us.pop(pids[GATEWAY])
            yield f"{load.name}: CPU µs of all banks", sum(cpu_us.values())
        with cluster.connect("payer-0") as client:
            yield "all balances of a user, s", statistics.median(_time(client.balances) for _ in range(rounds))
        for name, arguments in _COMMANDS.items():
            yield f"`{name}`, s", _time(partial(cluster.run, *name.split(), *arguments))
        yield "peak MB of the gateway", slices.peak_rss_mb(pids[GATEWAY])
        with connect_gateway(cluster.config) as gateway:
            settlements = len(gateway.get_window(1).debts)
        click.echo(slices.audit(cluster, system.committed + settlements), err=True)


def _time(action: Callable[[], object]) -> float:
    started_s = time.monotonic()
    action()
    return time.monotonic() - started_s


@click.command(context_settings={"show_default": True})
@click.option("--banks", type=click.IntRange(2), multiple=True, default=(3, 30, 100), help="May be repeated.")
@click.option("--rounds", type=click.IntRange(1), default=3, help="The number of slices of each load.")
@click.option("--slice", "slice_s", type=click.FloatRange(0.1), default=2.0, help="The seconds in a slice.")
@click.option("--scratch", type=click.Path(path_type=Path), default="/var/tmp", help="Where to put the clusters.")
@slices.errors_as_messages()
def main(banks: tuple[int, ...], rounds: int, slice_s: float, scratch: Path) -> None:
    """Print each cost for each number of banks in Markdown, with its exponent between the two largest."""
    if len(set(banks)) < 2:
        raise click.UsageError("give --banks at least twice, with different numbers")
    costs = {count: dict(_measure(count, rounds, slice_s, scratch)) for count in sorted(set(banks))}
    *_, fewer, most = costs
    lines = []
    for title, cost in costs[most].items():
        before, decimals = costs[fewer][title], 2 * title.endswith(", s")
        # In a short slice, a cost can be below the resolution of the CPU clock.
        exponent = f"{math.log(cost / before, most / fewer):.1f}" if min(cost, before) > 0 else ""
        lines.append([title, *(f"{each[title]:,.{decimals}f}" for each in costs.values()), exponent])
    click.echo(format_table(["", *(f"{count} banks" for count in costs), "exponent"], lines))


if __name__ == "__main__":
    main()
