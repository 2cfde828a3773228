"""``make bench-peers``: this project beside the fair peer, the bare peer and the empty server."""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

import click
import uvloop

from orchestrator.chaos.bench import BenchLoad, bench_cluster, describe_machine
from orchestrator.chaos.harness.cluster import ClusterHandle
from orchestrator.chaos.harness.generator import CallStyle
from tests.benchmarks.chart import draw_chart
from tests.benchmarks.decision_log import DecisionLog
from tests.benchmarks.fair_peer import make_fair_peer
from tests.benchmarks.postgres_2pc import Banks, BareCallers, Coordinator
from tests.benchmarks.postgres_servers import read_version, run_server
from tests.benchmarks.services import make_empty_server, run_service, tune_garbage_collector
from tests.benchmarks.slices import Slice, System, alternate, audit, errors_as_messages, node_pids
from tests.benchmarks.table import BARE, EMPTY, FAIR, OURS, Row, format_peers, put_between_marks

_ROOT = Path(__file__).parents[2]
_CHART = "docs/images/benchmark.svg"


class Case(NamedTuple):
    """A row to measure. The PostgreSQL peers have no client library, so they may get another load."""

    title: str
    load: BenchLoad
    postgres_load: BenchLoad | None = None


_ONE = BenchLoad("one", CallStyle.UNARY, callers=1, payers=1)
_UNARY = BenchLoad("unary", CallStyle.UNARY, callers=64)
_LIBRARY = BenchLoad("callers", CallStyle.CLIENT, callers=128, payers=1)
_BATCH = BenchLoad("batch", CallStyle.STREAM, callers=4, batch=1024)
CASES = {
    "one": Case("1 caller", _ONE),
    "one-library": Case("1 caller, client library", replace(_LIBRARY, callers=1), _ONE),
    "16": Case("16 callers", replace(_UNARY, callers=16)),
    "64": Case("64 callers", _UNARY),
    "library": Case("128 callers, client library", _LIBRARY, _UNARY),
    "batch-64": Case("batches of 64", replace(_BATCH, batch=64)),
    "batch-1024": Case("batches of 1,024", _BATCH),
}


class Contestants:
    """The peers beside a serving cluster of `bench_cluster`. They run until ``stack`` is closed."""

    def __init__(self, stack: ExitStack, cluster: ClusterHandle, scratch: Path, last_agent: bool) -> None:
        self._cluster = cluster
        config, folder = _BATCH.generator_config(cluster), cluster.folder
        servers = {bank: stack.enter_context(run_server(scratch, folder)) for bank in config.banks}
        self._banks = Banks(servers, [*config.payers, *(f"payee-{number}" for number in range(config.payees))])
        self._run = stack.enter_context(asyncio.Runner(loop_factory=uvloop.new_event_loop)).run
        self._run(self._banks.open_accounts())

        log = stack.enter_context(DecisionLog(folder.root / "bare-peer.log"))
        self._coordinator = self._run(Coordinator.connect(self._banks, log, last_agent))
        stack.callback(lambda: self._run(self._coordinator.close()))
        make_fair = partial(
            make_fair_peer, self._banks, folder.root / "fair-peer.log", last_agent, cluster.password
        )
        fair = stack.enter_context(run_service(make_fair, folder))
        empty = stack.enter_context(run_service(make_empty_server, folder))

        postgres = [server.pid for server in servers.values()]
        self._addresses = {OURS: config.address, FAIR: fair.address, EMPTY: empty.address}
        self._systems = {
            OURS: System(OURS, list(node_pids(cluster).values())),
            FAIR: System(FAIR, [fair.pid, *postgres]),
            BARE: System(BARE, postgres),
            EMPTY: System(EMPTY, [empty.pid]),
        }

    def measure(self, case: Case, rounds: int, slice_s: float) -> Row:
        """Warm up, then measure all four in turn. Raises `CommandError`."""
        postgres_load = case.postgres_load or case.load
        with ExitStack() as stack:
            contestants: dict[str, Callable[[], Slice]] = {}
            for name, load in ((OURS, case.load), (FAIR, postgres_load), (EMPTY, case.load)):
                config = replace(load.generator_config(self._cluster), address=self._addresses[name])
                contestants[name] = stack.enter_context(self._systems[name].load(config, slice_s))
            callers = BareCallers(self._coordinator, self._banks, postgres_load.generator_config(self._cluster))
            contestants[BARE] = partial(
                self._systems[BARE].measure, lambda for_s: self._run(callers.pay(for_s)), slice_s
            )
            contestants[BARE]()  # its warm-up
            return Row(case.title, alternate(contestants, rounds), is_latency=case.load.callers == 1)

    def check(self) -> str:
        """Check the peers' ledgers, then stop and audit the cluster; return a summary. Raises `CommandError`."""
        committed = self._systems[FAIR].committed + self._systems[BARE].committed
        self._run(self._banks.check(committed))
        summary = audit(self._cluster, self._systems[OURS].committed)
        return f"{OURS}: {summary}\nPostgreSQL: money OK | {committed:,} payments in both journals | 0 in doubt"


def _publish(rows: Sequence[Row], table: str) -> None:
    (_ROOT / _CHART).write_text(draw_chart(rows), encoding="utf-8")
    readme = _ROOT / "README.md"
    section = f"![The table below as a chart: speed relative to the fair peer]({_CHART})\n\n{table}"
    readme.write_text(put_between_marks(readme.read_text(encoding="utf-8"), section), encoding="utf-8")


@click.command(context_settings={"show_default": True})
@click.option("--load", "names", type=click.Choice(list(CASES)), multiple=True, help="Only this; may be repeated.")
@click.option("--rounds", type=click.IntRange(1), default=5, help="The number of slices of each contestant.")
@click.option("--slice", "slice_s", type=click.FloatRange(0.1), default=1.0, help="The seconds in a slice.")
@click.option(
    "--last-agent/--decision-log", default=True, help="The peers' protocol for single payments (postgres_2pc.py)."
)
@click.option("--scratch", type=click.Path(path_type=Path), default="/var/tmp", help="Where to put all databases.")
@click.option("--publish", is_flag=True, help=f"Also write the table into README.md, and the chart to {_CHART}.")
@errors_as_messages()
def main(
    *, names: tuple[str, ...], rounds: int, slice_s: float, last_agent: bool, scratch: Path, publish: bool
) -> None:
    """Measure this project and its peers in alternating slices, audit all, and print a table in Markdown."""
    version, machine = read_version(), describe_machine(scratch)
    with bench_cluster(_BATCH, scratch) as cluster, ExitStack() as stack:
        contestants = Contestants(stack, cluster, scratch, last_agent)
        tune_garbage_collector()  # for the bare peer
        rows = []
        for name in names or CASES:
            click.echo(f"measuring {CASES[name].title}", err=True)
            rows.append(contestants.measure(CASES[name], rounds, slice_s))
        click.echo(contestants.check(), err=True)
    protocol = "last agent" if last_agent else "decision log"
    table = (
        f"{format_peers(rows)}\n\n{machine['cores']} cores shared with the callers, Python {machine['python']},"
        f" PostgreSQL {version}, fsync of {machine['fsync_ms']:.2f} ms.\n"
        f"Medians of {rounds} rounds of {slice_s:g} s; the peers commit single payments by {protocol}."
    )
    click.echo(table)
    if publish:
        _publish(rows, table)


if __name__ == "__main__":
    main()
