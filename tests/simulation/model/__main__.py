"""Explore a small cluster exhaustively. Exit with 1 on a violation, and with 2 if states remain unexplored."""

import gc
import sys
import time

import click

from tests.simulation.model.search import Search
from tests.simulation.model.space import Bounds, small_cluster


@click.command()
@click.option("--states", default=20_000_000, help="Visit at most this many states.")
@click.option("--payments", type=click.IntRange(1, 2), default=1, help="The number of payments.")
@click.option("--epochs", default=2, help="How often the gateway starts at most.")
@click.option("--streams", type=int, help="How many streams each bank opens at most. Unbounded by default.")
@click.option("--inquiries", type=int, help="How many inquiries each bank makes at most. Unbounded by default.")
def main(states: int, payments: int, epochs: int, streams: int | None, inquiries: int | None) -> None:
    """Run the search that the options describe."""
    bounds = Bounds(epochs, streams, inquiries)
    started = time.monotonic()
    gc.disable()
    search = Search(small_cluster(payments, bounds))
    found = search.run(states)
    extent = "exhausted" if found.is_complete else "NOT exhausted, stopped"
    print(
        f"{extent}: {found.states:,} states, bounds: {payments} payments, {bounds};"
        f" depth {found.depth}, {len(search.space.states):,} states of single nodes,"
        f" {len(search.space.messages)} messages; {found.played_out:,} played out to their end;"
        f" {time.monotonic() - started:.1f} s"
    )
    if found.violation:
        print(f"VIOLATION: {found.violation}; the shortest trace:")
        print("\n".join(f"  {number:2}  {line}" for number, line in enumerate(found.trace, 1)))
        sys.exit(1)
    sys.exit(0 if found.is_complete else 2)


if __name__ == "__main__":
    main()
