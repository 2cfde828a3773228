"""``make bench-fairness``: how much a light client slows a busy one.

The busy client pays throughout one run. Short slices alternate in which it is alone, beside a watcher that polls
as the shell's ``watch`` does, and beside somebody who pays once a second. Changes in the machine's speed therefore
affect all three alike. The light client has its own certificate and user.
"""

import time
from collections import defaultdict
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import click

from interbank import Client
from interbank.names import PeerKind
from interbank.tls import TlsFiles, load_tls
from orchestrator.chaos.bench import BenchLoad, bench_cluster
from orchestrator.chaos.harness import checker
from orchestrator.chaos.harness.cluster import ClusterHandle
from orchestrator.chaos.harness.generator import CallStyle, LoadGenerator
from orchestrator.chaos.harness.workload import COMMITTED, new_request

GOAL = 0.85
BUSY_CLIENTS = {
    "128 callers of the client library": BenchLoad("callers", CallStyle.CLIENT, callers=128, payers=2),
    "64 callers, one payment a call": BenchLoad("unary", CallStyle.UNARY, callers=64, payers=2),
}
_BUSY_USER, _LIGHT_USER, _LIGHT_CLIENT = "payer-0", "payer-1", "light"
_WATCH_PAGE_SIZE = 100
_WARM_UP_S = 1.0


def _connect_light(cluster: ClusterHandle) -> Client:
    folder = cluster.folder
    files = TlsFiles(folder.ca_certificate, folder.certificate(_LIGHT_CLIENT), folder.key(_LIGHT_CLIENT))
    return Client(cluster.address, load_tls(files, kind=PeerKind.CLIENT), retry=False)


def measure(load: BenchLoad, rounds: int, slice_s: int, scratch: Path) -> dict[str, float]:
    """Return the busy client's payments per second under each condition: alone, watcher and payer."""
    with (
        bench_cluster(load, scratch, settings=f"clients: [{_LIGHT_CLIENT}]") as cluster,
        _connect_light(cluster) as light,
    ):
        light.login(_LIGHT_USER, cluster.password)
        accounts = [f"{_LIGHT_USER}@{bank}" for bank in cluster.config.banks]
        conditions: list[tuple[str, Callable[[], object]]] = [
            ("alone", lambda: None),
            ("watcher", lambda: light.history_page(_WATCH_PAGE_SIZE)),
            ("payer", lambda: light.send(new_request(accounts[0], accounts[1], 1))),
        ]
        for _ in range(_WATCH_PAGE_SIZE):  # so that the watcher reads a full page
            light.send(new_request(accounts[0], accounts[1], 1))
        spans = defaultdict(list)
        with LoadGenerator(replace(load.generator_config(cluster), payers=[_BUSY_USER])) as generator:
            generator.run_for(_WARM_UP_S)
            for number in range(rounds):
                # Every other round runs backwards, which cancels a steady drift in the machine's speed.
                for name, request in conditions if number % 2 else reversed(conditions):
                    from_s = time.monotonic()
                    for second in range(1, slice_s + 1):
                        request()
                        generator.run_for(max(0.0, from_s + second - time.monotonic()))
                    spans[name].append((from_s, time.monotonic()))
            samples = generator.stop()
        problems = [f"{count:,} {outcome}" for outcome, count in samples.outcomes.items() if outcome != COMMITTED]
        problems += checker.check_recorded(samples.outcomes[COMMITTED], checker.count_committed(cluster))
        if problems:
            raise click.ClickException(f"{load.title}: {'; '.join(problems)}")
    windows = {name: [samples.window(*span) for span in each] for name, each in spans.items()}
    return {
        name: sum(w.payments for w in each) / sum(w.duration_s for w in each) for name, each in windows.items()
    }


@click.command(context_settings={"show_default": True})
@click.option("--rounds", type=click.IntRange(1), default=10, help="The number of slices of each condition.")
@click.option("--slice", "slice_s", type=click.IntRange(1), default=2, help="The seconds in a slice.")
@click.option("--scratch", type=click.Path(path_type=Path), default="/var/tmp", help="Where to put the clusters.")
def main(rounds: int, slice_s: int, scratch: Path) -> None:
    """Print a busy client's rate beside a light client, as a ratio to its rate alone, in Markdown."""
    click.echo("| busy client | payments/s alone | beside a watcher | beside one payment a second |")
    click.echo("| --- | ---: | ---: | ---: |")
    for title, load in BUSY_CLIENTS.items():
        rates = measure(load, rounds, slice_s, scratch)
        ratios = " | ".join(f"{rates[name] / rates['alone']:.2f}" for name in ("watcher", "payer"))
        click.echo(f"| {title} | {rates['alone']:,.0f} | {ratios} |")
    click.echo(f"\n{rounds} x {slice_s} s of each, alternating; the goal is a ratio of at least {GOAL}.")


if __name__ == "__main__":
    main()
