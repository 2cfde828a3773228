"""Explore a small cluster exhaustively. Exit with 1 on a violation, and with 2 if states remain unexplored."""

import argparse
import gc
import sys
import time

from tests.simulation.model.search import Search
from tests.simulation.model.space import Bounds, small_cluster


def main() -> int:
    """Run the search that the options describe."""
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.model", description=__doc__)
    parser.add_argument("--states", type=int, default=20_000_000, help="look at no more than these")
    parser.add_argument("--payments", type=int, default=1, choices=(1, 2), help="how many payments are wanted")
    parser.add_argument("--epochs", type=int, default=2, help="how often the gateway starts at most")
    parser.add_argument("--streams", type=int, help="how many streams each bank opens at most; without: no bound")
    parser.add_argument("--inquiries", type=int, help="the most inquiries of each bank; unbounded by default")
    options = parser.parse_args()
    bounds = Bounds(options.epochs, options.streams, options.inquiries)
    started = time.monotonic()
    gc.disable()
    search = Search(small_cluster(options.payments, bounds))
    found = search.run(options.states)
    extent = "exhausted" if found.is_complete else "NOT exhausted, stopped"
    print(
        f"{extent}: {found.states:,} states, bounds: {options.payments} payments, {bounds};"
        f" depth {found.depth}, {len(search.space.states):,} states of single nodes,"
        f" {len(search.space.messages)} messages; {found.played_out:,} played out to their end;"
        f" {time.monotonic() - started:.1f} s"
    )
    if found.violation:
        print(f"VIOLATION: {found.violation}; the shortest trace:")
        print("\n".join(f"  {number:2}  {line}" for number, line in enumerate(found.trace, 1)))
        return 1
    return 0 if found.is_complete else 2


if __name__ == "__main__":
    sys.exit(main())
