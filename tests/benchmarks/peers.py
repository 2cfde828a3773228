"""``make bench-peers``: runs each load on this project, then on the peers, and prints a table in Markdown."""

import asyncio
import json
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import click
import uvloop

from tests.benchmarks.postgres_2pc import Batch, LastAgent, LedgerMismatch, StrategyFactory, TwoPhase, measure_peer
from tests.benchmarks.postgres_servers import PostgresMissing, Server, locate_binaries, prepare, two_servers
from tests.benchmarks.table import BEGIN, END, Figures, Row, format_markdown, put_between_marks

_IN_FLIGHT = 4
_TWO_PHASE, _LAST_AGENT = "PostgreSQL, decision log", "PostgreSQL, last agent"
_BOTH: dict[str, StrategyFactory] = {_TWO_PHASE: TwoPhase, _LAST_AGENT: LastAgent}


class PeerLoad(NamedTuple):
    """One load for both sides: the options of `cluster bench`; the peers' strategies, and number of callers."""

    title: str
    options: tuple[str, ...]
    strategies: dict[str, StrategyFactory]
    callers: int


class BenchFailed(Exception):
    """`cluster bench` failed. The message has its output."""


def _batched(size: int) -> PeerLoad:
    strategy: StrategyFactory = partial(Batch, payments=size)
    options = ("--load", "batch", "--batch", str(size))
    return PeerLoad(
        f"{size:,} payments a message, {_IN_FLIGHT} in flight", options, {_TWO_PHASE: strategy}, _IN_FLIGHT
    )


LOADS = (
    PeerLoad("1 caller", ("--load", "one"), _BOTH, 1),
    PeerLoad("16 callers, one payment a call", ("--load", "unary", "--callers", "16"), _BOTH, 16),
    PeerLoad("64 callers, one payment a call", ("--load", "unary", "--callers", "64"), _BOTH, 64),
    PeerLoad("128 callers of the client library", ("--load", "callers", "--callers", "64"), _BOTH, 128),
    _batched(64),
    _batched(1024),
)


def measure_ours(load: PeerLoad, for_s: float, scratch: Path) -> dict[str, Any]:
    """Run `cluster bench`; return its JSON document. Raises `BenchFailed`."""
    command = [sys.executable, "-m", "orchestrator", "bench", *load.options]
    options = ["--for", f"{for_s:g}s", "--scratch", str(scratch), "-o", "json"]
    done = subprocess.run([*command, *options], capture_output=True, text=True, check=False)
    if done.returncode:
        raise BenchFailed(f"cluster bench failed: {done.stderr.strip()}")
    document: dict[str, Any] = json.loads(done.stdout)
    return document


async def measure_peers(
    load: PeerLoad, servers: tuple[Server, Server], for_s: float, log: Path
) -> dict[str, Figures]:
    """Measure each of the peers' strategies for this load, one after another."""
    return {
        name: await measure_peer(servers, strategy, load.callers, for_s=for_s, log=log)
        for name, strategy in load.strategies.items()
    }


def compare(for_s: float, rounds: int, scratch: Path) -> str:
    """Measure all loads, alternating between this project and the peers; return the table."""
    with (
        tempfile.TemporaryDirectory(prefix="bench-peers-", dir=scratch) as folder,
        two_servers(scratch) as servers,
        asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner,
    ):
        for server in servers:
            runner.run(prepare(server))
        rows: list[Row] = []
        machine: dict[str, Any] = {}
        for load in LOADS:
            measured = []
            for number in range(1, rounds + 1):
                click.echo(f"{load.title}: round {number} of {rounds}", err=True)
                document = measure_ours(load, for_s, scratch)
                machine = document["machine"]
                peers = runner.run(measure_peers(load, servers, for_s, Path(folder) / "decisions"))
                measured.append(Row(load.title, Figures.from_json(document["loads"][0]), peers))
            rows.append(_median(measured))
    return format_markdown(rows, _describe(machine, for_s, rounds))


def _median(rows: list[Row]) -> Row:
    """Return the median of each column, chosen by its rate."""
    names = rows[0].peers

    def middle(figures: Iterator[Figures]) -> Figures:
        return statistics.median_high(sorted(figures))

    return Row(
        rows[0].load,
        middle(row.ours for row in rows),
        {name: middle(row.peers[name] for row in rows) for name in names},
    )


def _describe(machine: dict[str, Any], for_s: float, rounds: int) -> str:
    version = subprocess.run(
        [locate_binaries() / "postgres", "--version"], capture_output=True, text=True, check=True
    )
    return (
        f"{machine['cores']} cores, Python {machine['python']}, {version.stdout.strip()}, fsync of"
        f" {machine['fsync_ms']:.2f} ms; {rounds} x {for_s:g} s each, in turn; the callers on the same cores."
    )


@click.command(context_settings={"show_default": True})
@click.option("--for", "for_s", default=5.0, help="The seconds of each measurement.")
@click.option("--rounds", type=click.IntRange(1), default=1, help="How often to measure; the median is shown.")
@click.option("--scratch", type=click.Path(path_type=Path), default="/var/tmp", help="Where to put all databases.")
@click.option(
    "--into", type=click.Path(path_type=Path), help=f"Also put the table between {BEGIN} and {END} here."
)
def main(for_s: float, rounds: int, scratch: Path, into: Path | None) -> None:
    """Run each load on this project and on two PostgreSQL servers, and print a table in Markdown."""
    try:
        table = compare(for_s, rounds, scratch)
    except (PostgresMissing, BenchFailed, LedgerMismatch) as error:
        raise click.ClickException(str(error)) from error
    click.echo(table)
    if into is not None:
        into.write_text(put_between_marks(into.read_text(), table))


if __name__ == "__main__":
    main()
