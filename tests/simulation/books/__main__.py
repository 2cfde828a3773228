"""Play many histories: ``python -m tests.simulation.books --runs 200``. Exits with 1 if any of them fails."""

import sys
import tempfile
import time
import traceback
from collections import Counter
from itertools import product
from pathlib import Path

import click

from tests.simulation.books.incidents import Incidents
from tests.simulation.books.play import Play
from tests.support.scratch import SCRATCH_PARENT

_KINDS = {"books": Play, "incidents": Incidents}


@click.command(context_settings={"show_default": True})
@click.option("--runs", default=200, help="The number of seeds to play.")
@click.option("--seed", default=0, help="The random seed of the first history. Each later one takes the next.")
@click.option("--days", default=45, help="The number of days in each history.")
@click.option("--only", type=click.Choice(list(_KINDS)), help="Play only this kind of history.")
def main(runs: int, seed: int, days: int, only: str | None) -> None:
    """Play random months of a closed loop, and compare the cluster with independent models."""
    started_s, seen, failed = time.monotonic(), Counter[str](), []
    for number, kind in product(range(seed, seed + runs), [only] if only else _KINDS):
        with tempfile.TemporaryDirectory(dir=SCRATCH_PARENT) as folder:
            try:
                seen += _KINDS[kind].play(number, days, Path(folder))
            except Exception:
                traceback.print_exc()
                failed.append(f"{number} ({kind})")
    print(", ".join(f"{event}: {count:,}" for event, count in sorted(seen.items())))
    print(f"{runs:,} seeds in {time.monotonic() - started_s:.0f} s; failed seeds: {', '.join(failed) or 'none'}")
    sys.exit(1 if failed else 0)


if __name__ == "__main__":
    main()
