"""``make bench-history``: the rate and memory of a cluster with a long history, beside one with none."""

from dataclasses import replace
from pathlib import Path

import click

from orchestrator.chaos.bench import BenchLoad, bench_cluster
from orchestrator.chaos.harness.generator import CallStyle
from tests.benchmarks.slices import (
    System,
    alternate,
    audit,
    errors_as_messages,
    median,
    median_ratio,
    node_pids,
    peak_rss_mb,
)
from tests.benchmarks.table import format_table, judge

_LOAD = BenchLoad("history", CallStyle.STREAM, callers=4, batch=1024)
_RATE_TARGET, _MEMORY_TARGET_MB = 0.9, 300


@click.command(context_settings={"show_default": True})
@click.option("--payments", type=click.IntRange(1), default=10_000_000, help="The length of the history.")
@click.option("--rounds", type=click.IntRange(1), default=8, help="The number of slices of each cluster.")
@click.option("--slice", "slice_s", type=click.FloatRange(0.1), default=1.0, help="The seconds in a slice.")
@click.option("--scratch", type=click.Path(path_type=Path), default="/var/tmp", help="Where to put the clusters.")
@errors_as_messages()
def main(payments: int, rounds: int, slice_s: float, scratch: Path) -> None:
    """Print the rate in batches of 1,024 and each node's peak memory in Markdown, then audit both clusters."""
    click.echo(f"writing {payments:,} payments", err=True)
    with bench_cluster(replace(_LOAD, history=payments), scratch) as old, bench_cluster(_LOAD, scratch) as new:
        old_pids, new_pids = node_pids(old), node_pids(new)
        old_system, new_system = System("history", [*old_pids.values()]), System("none", [*new_pids.values()])
        with (
            old_system.load(_LOAD.generator_config(old), slice_s) as measure_old,
            new_system.load(_LOAD.generator_config(new), slice_s) as measure_new,
        ):
            slices = alternate({"old": measure_old, "new": measure_new}, rounds)
        rates = [f"{median(each).payments_per_s:,.0f}" for each in slices.values()]
        ratio = median_ratio(slices["old"], slices["new"]).payments_per_s
        lines = [["payments/s", *rates, f"**{ratio:.2f}**", judge(ratio, _RATE_TARGET, is_maximum=False)]]
        for node in old_pids:
            old_mb, new_mb = peak_rss_mb(old_pids[node]), peak_rss_mb(new_pids[node])
            verdict = judge(old_mb, _MEMORY_TARGET_MB, is_maximum=True)
            lines.append([f"peak MB, {node}", f"{old_mb:.0f}", f"{new_mb:.0f}", "", verdict])
        click.echo(format_table(["", f"after {payments:,} payments", "no history", "ratio", "target"], lines))
        click.echo(f"\nMedians of {rounds} rounds of {slice_s:g} s.")
        click.echo(audit(new, new_system.committed), err=True)
        click.echo(audit(old, payments + old_system.committed), err=True)


if __name__ == "__main__":
    main()
