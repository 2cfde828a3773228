"""Explore a small cluster exhaustively. Exit with 1 on a violation, and with 2 if states remain unexplored."""

import gc
import sys
import time

import click

from tests.simulation.model.search import Search
from tests.simulation.model.space import Bounds, cluster_with_group, small_cluster


@click.command()
@click.option(
    "--states", default=20_000_000, help="The maximum number of states to explore. The default is 20 million."
)
@click.option(
    "--payments",
    type=click.IntRange(1, 2),
    default=1,
    help="The number of payments in the model. The default is 1.",
)
@click.option(
    "--group",
    type=click.IntRange(1),
    metavar="AMOUNT",
    help="Replace the payments with a payment group, whose two legs each have this amount. The payer has 100.",
)
@click.option(
    "--epochs",
    default=2,
    help="The maximum number of times that the gateway starts, including its first start. The default is 2.",
)
@click.option(
    "--streams",
    type=int,
    help="The maximum number of streams between the gateway and each bank, including reconnections. By"
    " default, there is no limit.",
)
@click.option(
    "--inquiries",
    type=int,
    help="The maximum number of times that each bank asks the gateway for a missing decision. By default,"
    " there is no limit.",
)
def main(
    states: int, payments: int, group: int | None, epochs: int, streams: int | None, inquiries: int | None
) -> None:
    """Check the commit protocol by exploring every reachable state of a small cluster with two banks.

    If a state violates an invariant, the command prints the shortest sequence of events that leads to that state,
    and exits with status 1. If the search reaches the limit set by --states before it has explored every state,
    the command exits with status 2.
    """
    bounds = Bounds(epochs, streams, inquiries)
    started = time.monotonic()
    gc.disable()
    search = Search(cluster_with_group(group, bounds) if group else small_cluster(payments, bounds))
    found = search.run(states)
    extent = "exhausted" if found.is_complete else "NOT exhausted, stopped"
    print(
        f"{extent}: {found.states:,} states, bounds: {'a group' if group else f'{payments} payments'}, {bounds};"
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
