"""Run simulated schedules: ``--schedules 10000``; replay one: ``--seed 37 --log``."""

import multiprocessing
import signal
import sys
import time
from collections import Counter
from collections.abc import Iterator
from functools import partial

import click

from tests.simulation.simulator.coverage import ROWS
from tests.simulation.simulator.schedule import Result, prepare_worker, run_schedule, tune_garbage_collector

_PROGRESS_EVERY = 10_000


@click.command()
@click.option(
    "--schedules",
    "count",
    default=1,
    help="The number of schedules to run, with consecutive seeds starting at --seed. The default is 1.",
)
@click.option(
    "--seed",
    default=0,
    help="The random seed of the first schedule. Seeds from 9000000 upwards include banks that have their own"
    " ledgers. From 10000000 upwards, a bank loses its database and recovers. Add 20000000 to give the banks"
    " ceilings. The default is 0.",
)
@click.option(
    "--jobs", default=1, help="The number of processes that run schedules in parallel. The default is 1."
)
@click.option("--log", is_flag=True, help="Print every event of the first schedule.")
@click.option(
    "--rows", is_flag=True, help="Print how often the schedules reached each row of the protocol's state tables."
)
@click.option(
    "--digests",
    is_flag=True,
    help="Print a hash of each schedule's events, so that you can check whether two runs were identical.",
)
def main(count: int, seed: int, jobs: int, log: bool, rows: bool, digests: bool) -> None:
    """Run the protocol in a deterministic simulator with random faults, and check its invariants.

    A schedule is one simulated run of a cluster, and the same seed always produces the same schedule. If a
    schedule violates an invariant, the command prints how to replay that schedule, and exits with status 1.
    """
    if log:
        lines: list[str] = []
        run_schedule(seed, lines)
        print("\n".join(lines))
    started = time.monotonic()
    schedules, events, cpu_s, reached = 0, 0, 0.0, Counter[str]()
    interrupt = _Interrupt()
    for result in _run_all(range(seed, seed + count), jobs, is_observed=rows or digests):
        if result.violation:
            print(f"VIOLATION in schedule {result.seed}: {result.violation}")
            print(f"replay: .venv/bin/python -m tests.simulation.simulator --seed {result.seed} --log", flush=True)
            sys.exit(1)
        schedules += 1
        events += result.events
        cpu_s += result.cpu_s
        reached.update(result.reached)
        if schedules % _PROGRESS_EVERY == 0 and schedules < count and not digests:
            print(f"{schedules:,} of {count:,} schedules in {time.monotonic() - started:.0f} s", flush=True)
        if digests:
            print(result.digest, flush=True)
        if interrupt.was_received:
            break
    if rows:
        print("\n".join(f"{reached[row]:12,}  {row}" for row in ROWS))
    pace = schedules / cpu_s * 60
    done = f"{schedules:,} schedules, {events:,} events, 0 violations"
    print(f"{done} in {time.monotonic() - started:.1f} s; {pace:,.0f} schedules a minute of one core")
    if interrupt.was_received:
        print(f"interrupted; go on from --seed {seed + schedules}")
        sys.exit(130)


class _Interrupt:
    """The first Ctrl-C lets a schedule end, since hours may have gone into the run; the second ends it at once."""

    def __init__(self) -> None:
        self.was_received = False
        signal.signal(signal.SIGINT, self._handle)

    def _handle(self, number: int, _: object) -> None:
        self.was_received = True
        signal.signal(number, signal.SIG_DFL)


def _run_all(seeds: range, jobs: int, *, is_observed: bool) -> Iterator[Result]:
    run = partial(run_schedule, is_observed=is_observed)
    if jobs == 1:
        tune_garbage_collector()
        yield from map(run, seeds)
        return
    with multiprocessing.get_context("spawn").Pool(jobs, prepare_worker) as pool:
        yield from pool.imap(run, seeds, chunksize=25)


if __name__ == "__main__":
    main()
