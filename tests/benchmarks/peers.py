"""``make bench-peers``: this project beside the fair peer and DBOS."""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import ExitStack, nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

import click
import uvloop

from interbank import __version__
from nodes.common.errors import CommandError
from nodes.core.process_names import GATEWAY
from orchestrator.lab.bench.generator import CallStyle
from orchestrator.lab.bench.run import BenchLoad, bench_cluster, describe_machine
from orchestrator.lab.harness.checker import check_in_doubt
from orchestrator.lab.harness.cluster import FULL_SCAN_TIMEOUT_S
from tests.benchmarks.callers import BatchCallers, DbosWorkers, read_dbos_version
from tests.benchmarks.chart import draw_chart
from tests.benchmarks.distance import run_relay
from tests.benchmarks.fair_peer import make_fair_peer
from tests.benchmarks.postgres_2pc import BATCH_LANES, Banks
from tests.benchmarks.postgres_servers import read_version, run_server
from tests.benchmarks.services import run_service, tune_garbage_collector
from tests.benchmarks.slices import Callers, Slice, System, alternate, errors_as_messages, node_pids
from tests.benchmarks.table import DBOS, FAIR, OURS, PEERS, Row, format_peers, put_between_marks

_ROOT = Path(__file__).parents[2]
_PAGE = "docs/reference/benchmarks.md"
_CHART = "docs/images/benchmark.svg"


class Case(NamedTuple):
    """A row to measure. The peers have no client library, so they may get another load."""

    title: str
    load: BenchLoad
    peers_load: BenchLoad | None = None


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
_LANES = {FAIR: BATCH_LANES + 32, DBOS: 8}
"""The number of connections to each bank. Further callers wait for one."""
_DISTANT_LANES = {FAIR: BATCH_LANES + 128, DBOS: 64}
"""Enough for 64 callers. The fair peer keeps a lane for a second round trip after its answer."""


class Contestants:
    """A cluster and its peers, with the banks ``round_trip_ms`` away. They run until ``stack`` is closed."""

    def __init__(self, stack: ExitStack, scratch: Path, round_trip_ms: int) -> None:
        self._round_trip_ms = round_trip_ms
        self._distance = distance = stack.enter_context(run_relay(round_trip_ms)) if round_trip_ms else None
        with distance.move_banks() if distance else nullcontext():
            self._cluster = cluster = stack.enter_context(bench_cluster(_BATCH, scratch))
        config, folder = _BATCH.generator_config(cluster), cluster.folder
        servers = {bank: stack.enter_context(run_server(scratch, folder)) for bank in config.banks}
        users = [*(f"payee-{number}" for number in range(config.payees)), *config.payers]
        self._at_start = cluster.leader_status(GATEWAY).gateway
        self._run = stack.enter_context(asyncio.Runner(loop_factory=uvloop.new_event_loop)).run
        self._ledgers: dict[str, Banks] = {}

        def open_ledgers(peer: str, database: str) -> Banks:
            """Create a peer's own database at each bank, and return the banks as the peer reaches them."""
            own = {bank: self._run(server.create_database(database)) for bank, server in servers.items()}
            banks = self._ledgers[peer] = Banks(own, users, (_DISTANT_LANES if distance else _LANES)[peer])
            self._run(banks.open_accounts())
            if distance:
                own = {bank: replace(server, port=distance.reach(server.port)) for bank, server in own.items()}
            return banks._replace(servers=own)

        log, last_agent = folder.root / "fair-peer.log", not distance
        make_fair = partial(make_fair_peer, open_ledgers(FAIR, "fair"), log, last_agent, cluster.password)
        fair = stack.enter_context(run_service(make_fair, folder))
        self._dbos = DbosWorkers(stack, open_ledgers(DBOS, "dbos"), servers[config.banks[0]].local_url)
        postgres = [server.pid for server in servers.values()]
        self._addresses = {OURS: config.address, FAIR: fair.address}
        self._systems = {
            OURS: System(OURS, list(node_pids(cluster).values())),
            FAIR: System(FAIR, [fair.pid, *postgres]),
            DBOS: System(DBOS, [*self._dbos.pids, *postgres]),
        }

    def _warm_up(self, stack: ExitStack, name: str, load: BenchLoad, slice_s: float) -> Callable[[], Slice]:
        """Start a system's callers and run them for one slice; return a function that measures another."""
        system, config = self._systems[name], load.generator_config(self._cluster)

        def warm_up(callers: Callers) -> Callable[[], Slice]:
            system.measure(callers, slice_s)
            return partial(system.measure, callers, slice_s)

        if name == DBOS:
            return warm_up(partial(self._dbos.pay, config))
        config = replace(config, address=self._addresses[name])
        if load.style is not CallStyle.STREAM:
            return stack.enter_context(system.load(config, slice_s))
        streams = BatchCallers(config)
        self._run(streams.connect())
        stack.callback(lambda: self._run(streams.close()))
        return warm_up(lambda for_s: self._run(streams.pay(for_s)))

    def measure(self, case: Case, rounds: int, slice_s: float) -> Row:
        """Warm up, then measure all contestants in turn. Raises `CommandError`."""
        loads = {OURS: case.load} | dict.fromkeys(PEERS, case.peers_load or case.load)
        with ExitStack() as stack:
            contestants = {name: self._warm_up(stack, name, load, slice_s) for name, load in loads.items()}
            slices = alternate(contestants, rounds)
        for name, measured in slices.items():
            if min(measurement.p50_ms for measurement in measured) < self._round_trip_ms:
                raise CommandError(f"{name} paid in less than a round trip, so it has bypassed the relay")
        is_latency = case.load.callers == 1 or bool(case.load.arrivals_per_s)
        return Row(case.title, slices, is_latency, self._round_trip_ms)

    def list_pids(self) -> list[int]:
        """Return the processes of all systems."""
        return [pid for system in self._systems.values() for pid in system.pids]

    def describe_distance(self) -> list[str]:
        """Return a sentence about the measured round trip, unless the banks are on loopback."""
        if self._distance is None:
            return []
        return [
            f"The measured round trip to the distant banks was {self._distance.measure_round_trip_ms():.1f} ms."
        ]

    def check(self) -> str:
        """Stop the cluster, and check every system's records against its answers.

        Return a summary, or raise `CommandError`.
        """
        cluster, ours = self._cluster, self._systems[OURS]
        findings = [f"{OURS}: {finding}" for finding in check_in_doubt(cluster)]
        at_end = cluster.leader_status(GATEWAY).gateway
        recorded = at_end.committed - self._at_start.committed, at_end.declined - self._at_start.declined
        if recorded != (answered := (ours.committed, ours.declined)):
            findings.append(f"{OURS}: {recorded} commits and declines are recorded instead of {answered}")
        cluster.down()
        cluster.run("audit", "--files", timeout_s=FULL_SCAN_TIMEOUT_S)
        for peer, banks in self._ledgers.items():
            system = self._systems[peer]
            findings += [f"{peer}: {found}" for found in self._run(banks.check(system.committed, system.declined))]
        if findings:
            raise CommandError("; ".join(findings))
        return "\n".join(
            f"{name}: money OK | {system.committed:,} committed | {system.declined:,} declined"
            for name, system in self._systems.items()
        )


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
    default=12,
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
    scratch: Path,
    publish: bool,
) -> None:
    """Compare the performance of this project with two-phase commit on PostgreSQL, and with DBOS.

    The three systems take turns processing the same payments. Their ledgers are checked afterwards, and the
    results are printed as Markdown tables.
    """
    if publish and (names or round_trips_ms != _PUBLISHED_ROUND_TRIPS_MS):
        raise click.UsageError("--publish replaces all published rows: omit --load and --round-trip")
    postgres, dbos, machine = read_version(), read_dbos_version(), describe_machine(scratch)
    all_rows, tables, notes = [], [], []
    for round_trip_ms in round_trips_ms:
        with ExitStack() as stack:
            contestants = Contestants(stack, scratch, round_trip_ms)
            tune_garbage_collector()  # for the callers that send batches
            rows = []
            for name in names or (_DISTANT_CASES if round_trip_ms else CASES):
                click.echo(f"measuring {CASES[name].title} at {round_trip_ms} ms", err=True)
                rows.append(contestants.measure(CASES[name], rounds, slice_s))
            notes += contestants.describe_distance()
            click.echo(contestants.check(), err=True)
        all_rows += rows
        tables.append(format_peers(rows))
    conditions = (
        f"These figures are for release {__version__}, with Python {machine['python']}, PostgreSQL {postgres} and"
        f" DBOS {dbos}.\nThe servers and the callers shared {machine['cores']} cores, and an fsync took"
        f" {machine['fsync_ms']:.1g} ms.\n"
        f"Each figure is the median of {rounds} alternating rounds of {slice_s:g} s."
    )
    report = "\n\n".join([*tables, "\n".join([conditions, *notes])])
    click.echo(report)
    if publish:
        _publish(all_rows, report)


if __name__ == "__main__":
    main()
