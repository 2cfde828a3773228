"""Play many histories: ``python -m tests.simulation.books --runs 200``. Exits with 1 if any of them fails."""

import sys
import tempfile
import time
import traceback
from collections import Counter
from pathlib import Path

import click

from tests.simulation.books.play import play
from tests.support.scratch import SCRATCH_PARENT


@click.command(context_settings={"show_default": True})
@click.option("--runs", default=200, help="The number of histories to play.")
@click.option("--seed", default=0, help="The random seed of the first history. Each later one takes the next.")
@click.option("--days", default=45, help="The number of days in each history.")
def main(runs: int, seed: int, days: int) -> None:
    """Play random months of a closed loop, and compare each reconciliation with an independent model."""
    started_s, seen, failed = time.monotonic(), Counter[str](), []
    for number in range(seed, seed + runs):
        with tempfile.TemporaryDirectory(dir=SCRATCH_PARENT) as folder:
            try:
                seen += play(number, days, Path(folder))
            except Exception:
                traceback.print_exc()
                failed.append(number)
    print(", ".join(f"{event}: {count:,}" for event, count in sorted(seen.items())))
    print(f"{runs:,} histories in {time.monotonic() - started_s:.0f} s; failed seeds: {failed or 'none'}")
    sys.exit(1 if failed else 0)


if __name__ == "__main__":
    main()
