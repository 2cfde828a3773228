"""``make bench-peers``: this project beside the fair peer, the bare peer and the empty server."""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import ExitStack, nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

import click
import uvloop

from nodes.common.errors import CommandError
from orchestrator.lab.bench.generator import CallStyle
from orchestrator.lab.bench.run import BenchLoad, bench_cluster, describe_machine
from tests.benchmarks.chart import draw_chart
from tests.benchmarks.decision_log import DecisionLog
from tests.benchmarks.distance import run_relay
from tests.benchmarks.fair_peer import make_fair_peer
from tests.benchmarks.postgres_2pc import DISTANT_LANES, LANES, Banks, BareCallers, Coordinator
from tests.benchmarks.postgres_servers import read_version, run_server
from tests.benchmarks.services import make_empty_server, run_service, tune_garbage_collector
from tests.benchmarks.slices import Slice, System, alternate, audit, errors_as_messages, node_pids
from tests.benchmarks.table import BARE, EMPTY, FAIR, OURS, Row, format_peers, put_between_marks

_ROOT = Path(__file__).parents[2]
_PAGE = "docs/reference/benchmarks.md"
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
    "arrivals": Case(
        "100 random arrivals/s", BenchLoad("arrivals", CallStyle.UNARY, callers=4, arrivals_per_s=100)
    ),
    "16": Case("16 callers", replace(_UNARY, callers=16)),
    "64": Case("64 callers", _UNARY),
    "library": Case("128 callers, client library", _LIBRARY, _UNARY),
    "batch-64": Case("batches of 64", replace(_BATCH, batch=64)),
    "batch-1024": Case("batches of 1,024", _BATCH),
}
_DISTANT_CASES = "one", "arrivals", "64", "batch-64", "batch-1024"
"""The loads that are measured at a distance, unless others are requested."""
_PUBLISHED_ROUND_TRIPS_MS = 0, 20


class Contestants:
    """A cluster and its peers, with the banks ``round_trip_ms`` away. They run until ``stack`` is closed.

    The bare peer and the empty server are bounds on the cost of computing, so they take part only on loopback.
    """

    def __init__(self, stack: ExitStack, scratch: Path, round_trip_ms: int, last_agent: bool) -> None:
        self._round_trip_ms = round_trip_ms
        self._distance = distance = stack.enter_context(run_relay(round_trip_ms)) if round_trip_ms else None
        with distance.move_banks() if distance else nullcontext():
            self._cluster = cluster = stack.enter_context(bench_cluster(_BATCH, scratch))
        config, folder = _BATCH.generator_config(cluster), cluster.folder
        servers = {bank: stack.enter_context(run_server(scratch, folder)) for bank in config.banks}
        users = [*config.payers, *(f"payee-{number}" for number in range(config.payees))]
        self._banks = banks = Banks(servers, users, DISTANT_LANES if distance else LANES)
        self._run = stack.enter_context(asyncio.Runner(loop_factory=uvloop.new_event_loop)).run
        self._run(banks.open_accounts())
        if distance:
            delayed = {bank: replace(server, port=distance.reach(server.port)) for bank, server in servers.items()}
            banks = banks._replace(servers=delayed)

        self._last_agent = last_agent = last_agent and not distance
        make_fair = partial(make_fair_peer, banks, folder.root / "fair-peer.log", last_agent, cluster.password)
        fair = stack.enter_context(run_service(make_fair, folder))
        postgres = [server.pid for server in servers.values()]
        self._addresses = {OURS: config.address, FAIR: fair.address}
        self._systems = {
            OURS: System(OURS, list(node_pids(cluster).values())),
            FAIR: System(FAIR, [fair.pid, *postgres]),
        }
        if not distance:
            log = stack.enter_context(DecisionLog(folder.root / "bare-peer.log"))
            self._coordinator = self._run(Coordinator.connect(banks, log, last_agent))
            stack.callback(lambda: self._run(self._coordinator.close()))
            empty = stack.enter_context(run_service(make_empty_server, folder))
            self._addresses[EMPTY] = empty.address
            self._systems |= {BARE: System(BARE, postgres), EMPTY: System(EMPTY, [empty.pid])}

    def measure(self, case: Case, rounds: int, slice_s: float) -> Row:
        """Warm up, then measure all contestants in turn. Raises `CommandError`."""
        postgres_load = case.postgres_load or case.load
        with ExitStack() as stack:
            contestants: dict[str, Callable[[], Slice]] = {}
            for name, address in self._addresses.items():
                load = postgres_load if name == FAIR else case.load
                config = replace(load.generator_config(self._cluster), address=address)
                contestants[name] = stack.enter_context(self._systems[name].load(config, slice_s))
            if bare := self._systems.get(BARE):
                config = postgres_load.generator_config(self._cluster)
                callers = BareCallers(self._coordinator, self._banks, config)
                contestants[BARE] = partial(bare.measure, lambda for_s: self._run(callers.pay(for_s)), slice_s)
                contestants[BARE]()  # its warm-up
            slices = alternate(contestants, rounds)
        for name, measured in slices.items():
            if min(measurement.p50_ms for measurement in measured) < self._round_trip_ms:
                raise CommandError(f"{name} paid in less than a round trip, so it has bypassed the relay")
        is_latency = case.load.callers == 1 or bool(case.load.arrivals_per_s)
        return Row(case.title, slices, is_latency, self._round_trip_ms)

    def describe(self) -> str:
        """Return a sentence about the peers' protocol and the measured round trip."""
        place = "at the payer's bank" if self._last_agent else "in the coordinator's log"
        protocol = f"peers record the decision on a single payment {place}."
        if self._distance is None:
            return f"On loopback, the {protocol}"
        return f"At a measured round trip of {self._distance.measure_round_trip_ms():.1f} ms, the {protocol}"

    def check(self) -> str:
        """Stop and audit the cluster, then check the peers' ledgers; return a summary. Raises `CommandError`."""
        committed = sum(system.committed for name, system in self._systems.items() if name in (FAIR, BARE))
        summary = audit(self._cluster, self._systems[OURS].committed)
        self._run(self._banks.check(committed))  # afterwards, so that the last decisions have reached the banks
        return f"{OURS}: {summary}\nPostgreSQL: money OK | {committed:,} payments in both journals | 0 in doubt"


def _publish(rows: Sequence[Row], report: str) -> None:
    (_ROOT / _CHART).write_text(draw_chart(rows), encoding="utf-8")
    page = _ROOT / _PAGE
    page.write_text(put_between_marks(page.read_text(encoding="utf-8"), report), encoding="utf-8")


@click.command(context_settings={"show_default": True})
@click.option(
    "--load",
    "names",
    type=click.Choice(list(CASES)),
    multiple=True,
    help="Measure only this load. Repeat the option to select several loads. By default, all loads are"
    " measured without a network delay, and a subset of them with a delay.",
)
@click.option(
    "--round-trip",
    "round_trips_ms",
    type=click.IntRange(0, 1000),
    multiple=True,
    default=_PUBLISHED_ROUND_TRIPS_MS,
    help="The simulated round-trip time to the banks, in milliseconds, or 0 for no delay. Repeat the option to"
    " measure several round-trip times.",
)
@click.option(
    "--rounds",
    type=click.IntRange(1),
    default=5,
    help="The number of times that each system is measured under each load.",
)
@click.option(
    "--slice",
    "slice_s",
    type=click.FloatRange(0.1),
    default=1.0,
    help="The duration of each measurement, in seconds.",
)
@click.option(
    "--last-agent/--decision-log",
    default=True,
    help="Where the PostgreSQL systems record the decision on a single payment: at the payer's bank"
    " (--last-agent), or in the coordinator's log (--decision-log). With a network delay, they always use"
    " the coordinator's log.",
)
@click.option(
    "--scratch",
    type=click.Path(path_type=Path),
    default="/var/tmp",
    help="The directory in which to create the temporary databases.",
)
@click.option("--publish", is_flag=True, help=f"Also write the tables to {_PAGE}, and a chart to {_CHART}.")
@errors_as_messages()
def main(
    *,
    names: tuple[str, ...],
    round_trips_ms: tuple[int, ...],
    rounds: int,
    slice_s: float,
    last_agent: bool,
    scratch: Path,
    publish: bool,
) -> None:
    """Compare the performance of this project with two-phase commit on PostgreSQL.

    Four systems take turns processing the same payments: this project, a gRPC service on two PostgreSQL servers,
    the same database work without a service, and a gRPC server that does no work. The ledgers are audited
    afterwards, and the results are printed as Markdown tables.
    """
    if publish and (names or round_trips_ms != _PUBLISHED_ROUND_TRIPS_MS):
        raise click.UsageError("--publish replaces all published rows: omit --load and --round-trip")
    version, machine = read_version(), describe_machine(scratch)
    all_rows, tables, notes = [], [], []
    for round_trip_ms in round_trips_ms:
        with ExitStack() as stack:
            contestants = Contestants(stack, scratch, round_trip_ms, last_agent)
            tune_garbage_collector()  # for the bare peer
            rows = []
            for name in names or (_DISTANT_CASES if round_trip_ms else CASES):
                click.echo(f"measuring {CASES[name].title} at {round_trip_ms} ms", err=True)
                rows.append(contestants.measure(CASES[name], rounds, slice_s))
            notes.append(contestants.describe())
            click.echo(contestants.check(), err=True)
        all_rows += rows
        tables.append(format_peers(rows))
    conditions = (
        f"The servers and the callers shared {machine['cores']} cores, with Python {machine['python']} and"
        f" PostgreSQL {version}. An fsync took {machine['fsync_ms']:.2f} ms.\n"
        f"Each figure is the median of {rounds} alternating rounds of {slice_s:g} s."
    )
    report = "\n\n".join([*tables, "\n".join([conditions, *notes])])
    click.echo(report)
    if publish:
        _publish(all_rows, report)


if __name__ == "__main__":
    main()
