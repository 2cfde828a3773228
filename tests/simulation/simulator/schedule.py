"""One schedule: a safety phase full of faults, then a liveness phase in which everything must finish."""

import time
from collections import Counter
from typing import NamedTuple

from tests.simulation.simulator.bad_day import BadDay
from tests.simulation.simulator.calm import Calm
from tests.simulation.simulator.invariants import check_after_calm, check_safety
from tests.simulation.simulator.stores import check_stores
from tests.simulation.simulator.world import World, make_readable

_COPIED_EVERY = 8
"""One schedule in this many checks and copies the disks in the middle of the bad day."""


class Result(NamedTuple):
    """The outcome of a schedule. ``digest``, if observed, is the same for the same seed and the same code."""

    seed: int
    events: int
    digest: str
    violation: str
    reached: Counter[str]
    noticed: int
    """How many old copies of disks were noticed, of those that any node could know about."""
    cuts: int
    """How many cuts were taken and checked."""
    cpu_s: float


def run_schedule(seed: int, log: list[str] | None = None, *, is_observed: bool = False) -> Result:
    """Run one schedule, and return its result. Each event is appended to ``log``.

    If ``is_observed``, the result has the hash of all events and the number of times that each row of the state
    tables was reached, which takes a sixth of the time.
    """
    began_s = time.process_time()
    world = World(seed, log, is_observed=is_observed)
    violation, noticed = "", 0
    world.is_copied = seed % _COPIED_EVERY == 0
    try:
        BadDay(world).pass_by()
        check_safety(world)
        Calm(world).come_to_an_end()
        check_after_calm(world)
        noticed = check_stores(world)
    except Exception as error:  # any exception from the real code is a finding
        violation = make_readable(f"{type(error).__name__}: {error}")
    world.end()
    return Result(
        seed,
        world.events,
        world.digest.hexdigest(),
        violation,
        world.coverage,
        noticed,
        world.witness.cuts.taken,
        time.process_time() - began_s,
    )
