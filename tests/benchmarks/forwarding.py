"""``make bench-forwarding``: what a single payment costs the gateway's leader, by the way that it arrives."""

from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path

import click

from orchestrator.chaos.bench import BenchLoad, bench_cluster
from orchestrator.chaos.harness.checker import count_committed
from orchestrator.chaos.harness.cluster import poll
from orchestrator.chaos.harness.generator import CallStyle
from orchestrator.config.ports import reserve_port
from orchestrator.proxy.addresses import GATEWAY
from tests.benchmarks import slices
from tests.benchmarks.http_api import HttpCallers
from tests.benchmarks.table import format_table, judge

GOAL = 0.25
_START_TIMEOUT_S = 60.0
_DIRECT = "directly"


@click.command(context_settings={"show_default": True})
@click.option(
    "--callers",
    type=click.IntRange(1, 256),
    default=64,
    help="The number of concurrent callers. Each caller sends one payment at a time.",
)
@click.option(
    "--rounds", type=click.IntRange(1), default=5, help="The number of times that each route is measured."
)
@click.option(
    "--slice",
    "slice_s",
    type=click.FloatRange(0.1),
    default=2.0,
    help="The duration of each measurement, in seconds.",
)
@click.option(
    "--scratch",
    type=click.Path(path_type=Path),
    default="/var/tmp",
    help="The directory in which to create the temporary cluster.",
)
@slices.errors_as_messages()
def main(callers: int, rounds: int, slice_s: float, scratch: Path) -> None:
    """Measure how much CPU time a payment costs the gateway's leader, depending on how the payment arrives.

    Callers send single payments by three routes: directly to the leader, through a follower, and through the HTTP
    API. The results are printed as a Markdown table, which compares each route with a direct call.
    """
    load, port = BenchLoad("unary", CallStyle.UNARY, callers=callers, replicas=2), reserve_port()
    with bench_cluster(load, scratch, f"api: {{address: 'localhost:{port}'}}") as cluster:
        poll(lambda: cluster.nodes()["api"].is_ready, _START_TIMEOUT_S)
        leader, config, openings = (
            cluster.leader(GATEWAY),
            load.generator_config(cluster),
            count_committed(cluster),
        )
        addresses = {each.name == leader: each.address for each in cluster.config.members_of(GATEWAY)}
        system = slices.System(leader, [slices.node_pids(cluster)[leader]])
        with ExitStack() as stack:
            contestants = {
                name: stack.enter_context(system.load(replace(config, address=addresses[is_leader]), slice_s))
                for name, is_leader in ((_DIRECT, True), ("through a follower", False))
            }
            over_http = partial(HttpCallers(config, port, with_api_key=True).measure, system, slice_s)
            over_http()  # to warm up
            measured = slices.alternate(contestants | {"through the HTTP API": over_http}, rounds)
        click.echo(slices.audit(cluster, openings + system.committed), err=True)
    lines = []
    for name, each in measured.items():
        ratio, (rate, p50_ms, cpu_us) = slices.median_ratio(each, measured[_DIRECT]).cpu_us, slices.median(each)
        comparison = ["", ""] if name == _DIRECT else [f"**{ratio:.2f}**", judge(ratio, GOAL, is_maximum=True)]
        lines.append([name, f"{rate:,.0f}", f"{p50_ms:.1f}", f"{cpu_us:,.0f}", *comparison])
    heading = [f"{callers} callers", "payments/s", "median ms", "CPU µs of the leader", "ratio", "target"]
    click.echo(f"{format_table(heading, lines)}\n\nTwo replicas on PostgreSQL. Medians of {rounds} rounds.")


if __name__ == "__main__":
    main()
