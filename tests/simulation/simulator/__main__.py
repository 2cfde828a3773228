"""Run simulated schedules: ``--schedules 10000``; replay one: ``--seed 37 --log``."""

import argparse
import gc
import multiprocessing
import signal
import sys
import time
from collections import Counter
from collections.abc import Iterator
from functools import partial

from tests.simulation.simulator.coverage import ROWS
from tests.simulation.simulator.schedule import Result, run_schedule

# Run the garbage collector seldom, as nodes do. Here, so that it also applies to the processes of `--jobs`.
gc.set_threshold(100_000, 20, 50)


def main() -> int:
    """Run the schedules that the options describe. Return 1 if an invariant was violated."""
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.simulator", description=__doc__)
    parser.add_argument("--schedules", type=int, default=1, help="how many, from --seed upwards")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--jobs", type=int, default=1, help="processes that share the work")
    parser.add_argument("--log", action="store_true", help="print every event of the first schedule")
    parser.add_argument("--rows", action="store_true", help="print how often each row of the state tables was met")
    parser.add_argument("--digests", action="store_true", help="print the hash of each schedule's events")
    options = parser.parse_args()
    if options.log:
        log: list[str] = []
        run_schedule(options.seed, log)
        print("\n".join(log))
    started = time.monotonic()
    schedules, events, cpu_s, reached = 0, 0, 0.0, Counter[str]()
    interrupt = _Interrupt()
    for result in _run_all(options):
        if result.violation:
            print(f"VIOLATION in schedule {result.seed}: {result.violation}")
            print(f"replay: .venv/bin/python -m tests.simulation.simulator --seed {result.seed} --log", flush=True)
            return 1
        schedules += 1
        events += result.events
        cpu_s += result.cpu_s
        reached += result.reached
        if options.digests:
            print(result.digest, flush=True)
        if interrupt.was_received:
            break
    if options.rows:
        print("\n".join(f"{reached[row]:12,}  {row}" for row in ROWS))
    pace = schedules / cpu_s * 60
    done = f"{schedules:,} schedules, {events:,} events, 0 violations"
    print(f"{done} in {time.monotonic() - started:.1f} s; {pace:,.0f} schedules a minute of one core")
    if interrupt.was_received:
        print(f"interrupted; go on from --seed {options.seed + schedules}")
        return 130
    return 0


class _Interrupt:
    """The first Ctrl-C lets a schedule end, since hours may have gone into the run; the second ends it at once."""

    def __init__(self) -> None:
        self.was_received = False
        signal.signal(signal.SIGINT, self._handle)

    def _handle(self, number: int, _: object) -> None:
        self.was_received = True
        signal.signal(number, signal.SIG_DFL)


def _run_all(options: argparse.Namespace) -> Iterator[Result]:
    run = partial(run_schedule, is_observed=options.rows or options.digests)
    seeds = range(options.seed, options.seed + options.schedules)
    if options.jobs == 1:
        yield from map(run, seeds)
        return
    # A terminal sends Ctrl-C to all processes; this one ends the others.
    ignore = signal.signal, (signal.SIGINT, signal.SIG_IGN)
    with multiprocessing.get_context("spawn").Pool(options.jobs, *ignore) as pool:
        yield from pool.imap(run, seeds, chunksize=10)


if __name__ == "__main__":
    sys.exit(main())
