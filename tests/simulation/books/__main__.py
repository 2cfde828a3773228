"""Play many histories: ``python -m tests.simulation.books --runs 200``. Exits with 1 if any of them fails."""

import gc
import os
import sys
import time
import traceback
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor, as_completed
from contextlib import contextmanager, nullcontext
from copy import copy
from itertools import product
from multiprocessing import get_context
from pathlib import Path
from tempfile import TemporaryDirectory

import click
import pytest

from nodes.common.errors import CommandError
from orchestrator.supervisor.postmaster import find_programs
from tests.simulation.books.incidents import Incidents
from tests.simulation.books.play import Play
from tests.support.postgres import Postgres
from tests.support.scratch import SCRATCH_PARENT

_KINDS = {"books": Play, "incidents": Incidents}


@click.command(context_settings={"show_default": True})
@click.option("--runs", default=200, help="The number of seeds to play.")
@click.option("--seed", default=0, help="The random seed of the first history. Each later one takes the next.")
@click.option("--days", default=45, help="The number of days in each history.")
@click.option("--only", type=click.Choice(list(_KINDS)), help="Play only this kind of history.")
@click.option(
    "--database",
    type=click.Choice(["sqlite", "postgres"]),
    help="The gateway's database. By default, every fifth seed uses PostgreSQL, which is much slower.",
)
@click.option("--jobs", default=os.cpu_count(), help="The number of histories to play at a time.")
def main(*, runs: int, seed: int, days: int, only: str | None, database: str | None, jobs: int) -> None:
    """Play random months of a closed loop, and compare the cluster with independent models."""
    gc.freeze()  # As in the nodes, the collector skips the modules, and runs seldom.
    gc.set_threshold(100_000, 10, 10)
    started_s, seen, failed = time.monotonic(), Counter[str](), []
    databases = {number: database or _choose_database(number) for number in range(seed, seed + runs)}
    with _serve() if "postgres" in databases.values() else nullcontext() as server:
        pool, names = ProcessPoolExecutor(jobs, get_context("fork")), {}
        try:
            for number, kind in product(databases, [only] if only else _KINDS):
                postgres = server if databases[number] == "postgres" else None
                names[pool.submit(_play, kind, number, days, postgres)] = f"{number} ({kind}, {databases[number]})"
            for count, history in enumerate(as_completed(names), 1):
                if (events := history.result()) is None:
                    failed.append(names[history])
                else:
                    seen += events
                if count % 20 == 0:
                    print(f"{count:,} of {len(names):,} histories; {len(failed):,} failed", flush=True)
        finally:
            pool.shutdown(cancel_futures=True)
    print(", ".join(f"{event}: {count:,}" for event, count in sorted(seen.items())))
    print(f"{runs:,} seeds in {time.monotonic() - started_s:.0f} s; failed seeds: {', '.join(failed) or 'none'}")
    sys.exit(1 if failed else 0)


def _choose_database(seed: int) -> str:
    return "postgres" if seed % 5 == 1 else "sqlite"


@contextmanager
def _serve() -> Iterator[Postgres]:
    """Run one PostgreSQL server for all histories, and yield a handle that other processes can be sent."""
    try:
        find_programs()
    except CommandError as error:
        raise click.ClickException(f"{error}; or pass `--database sqlite`") from None
    with TemporaryDirectory(dir=SCRATCH_PARENT) as folder, Postgres(Path(folder)) as server:
        handle = copy(server)
        del handle.process, handle._numbers
        yield handle


def _play(kind: str, seed: int, days: int, postgres: Postgres | None) -> Counter[str] | None:
    """Return what has happened in a history, or print why it has failed."""
    with TemporaryDirectory(dir=SCRATCH_PARENT) as folder:
        try:
            return _KINDS[kind].play(seed, days, Path(folder), postgres)
        except Exception, pytest.fail.Exception:
            print(traceback.format_exc(), file=sys.stderr, flush=True)
            return None


if __name__ == "__main__":
    main()
