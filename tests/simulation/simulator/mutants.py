"""Applies deliberate bugs (`tests.simulation.simulator.bugs`) to the real code, to measure how good the simulator is.

A schedule that finds a violation catches the mutant. ``.venv/bin/python -m tests.simulation.simulator.mutants`` prints which
schedule catches each, and the violation. Given the name of one mutant, it prints every event up to that point.
"""

import argparse
import inspect
import sys
import textwrap
from collections.abc import Iterator
from contextlib import contextmanager
from types import ModuleType
from typing import Any

from tests.simulation.simulator.bugs import MUTANTS, Mutant
from tests.simulation.simulator.schedule import Result, run_schedule

SCHEDULES_MAX = 10_000
_COMMON = 20
_RARE_FROM = 150
"""Earlier schedules are soon reached anyway."""
_RARE = (
    165, 170, 182, 185, 213, 219, 224, 232, 234, 244, 265, 270, 335, 373, 401, 484, 504, 523, 676, 811, 993,
    1034, 1201, 1211, 1222, 1320, 1632, 2038, 3598,
)  # fmt: skip
"""Schedules with rare coincidences. They catch most mutants that the first schedules miss, which saves minutes."""


def catch(mutant: Mutant, *, is_in_order: bool = False) -> Result | None:
    """Return the result of a schedule that finds the bug, the first one if ``is_in_order``; None if none does."""
    with applied(mutant):
        for seed in (*range(_COMMON), *(() if is_in_order else _RARE), *range(_COMMON, SCHEDULES_MAX)):
            result = run_schedule(seed)
            if result.violation:
                return result
    return None


def main() -> int:
    """Print how each mutant, or the named one, is caught; return 1 if one is not."""
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.simulator.mutants", description=__doc__)
    parser.add_argument("name", nargs="*", help="the words of one mutant's name")
    parser.add_argument("--in-order", action="store_true", help="try all schedules in order, which takes minutes")
    flags = parser.parse_args()
    name = " ".join(flags.name)
    mutants = [mutant for mutant in MUTANTS if name in ("", mutant.name)]
    print(f"{'SEED':>5}  {'MUTANT':<55}  CAUGHT BY")
    seeds = []
    for mutant in mutants:
        caught = catch(mutant, is_in_order=flags.in_order)
        _show(mutant, caught, with_events=bool(name))
        seeds += [caught.seed] if caught else []
    if flags.in_order:
        print(f"_RARE = {tuple(sorted({seed for seed in seeds if seed >= _RARE_FROM}))}")
    print(f"{len(seeds)} of {len(mutants)} caught")
    return 0 if mutants and len(seeds) == len(mutants) else 1


def _show(mutant: Mutant, caught: Result | None, *, with_events: bool) -> None:
    seed, violation = (caught.seed, caught.violation) if caught else ("-", "NOTHING")
    claim = violation.removeprefix("Violation: ").partition(": ")[0][:80]
    print(f"{seed:>5}  {mutant.name:<55}  {claim}", flush=True)
    if with_events and caught:
        log: list[str] = []
        with applied(mutant):
            run_schedule(caught.seed, log)
        print(*log, violation, sep="\n")


@contextmanager
def applied(mutant: Mutant) -> Iterator[None]:
    """Apply a bug to the real code within this context."""
    original = vars(mutant.owner)[mutant.function]
    source = textwrap.dedent(inspect.getsource(original))
    if source.count(mutant.right) != 1:
        raise LookupError(f"the mutant {mutant.name!r} does not fit {mutant.function} any more: {mutant.right!r}")
    module = mutant.owner if isinstance(mutant.owner, ModuleType) else inspect.getmodule(mutant.owner)
    assert module is not None
    made: dict[str, Any] = {}
    exec(source.replace(mutant.right, mutant.wrong), vars(module), made)
    setattr(mutant.owner, mutant.function, made[mutant.function])
    try:
        yield
    finally:
        setattr(mutant.owner, mutant.function, original)


if __name__ == "__main__":
    sys.exit(main())
