"""Applies deliberate bugs (`tests.simulator.bugs`) to the real code, to measure how good the simulator is.

A schedule that finds a violation catches the mutant. ``.venv/bin/python -m tests.simulator.mutants`` prints which
schedule catches each, and the violation. Given the name of one mutant, it prints every event up to that point.
"""

import inspect
import sys
import textwrap
from collections.abc import Iterator
from contextlib import contextmanager
from types import ModuleType
from typing import Any

from tests.simulator.bugs import MUTANTS, Mutant
from tests.simulator.schedule import Result, run_schedule

SCHEDULES_MAX = 10_000
_COMMON = 20
_RARE = (
    92, 122, 162, 177, 209, 224, 231, 274, 292, 293, 303, 304, 362, 366, 368, 370, 379, 445, 457, 481, 519,
    584, 651, 728, 799, 900, 1045, 1224, 1395, 2136, 2391, 2764, 3185,
)  # fmt: skip
"""Schedules with rare coincidences. They catch most mutants that the first schedules miss, which saves minutes."""


def catch(mutant: Mutant) -> Result | None:
    """Return the result of a schedule that finds the bug, None if none does."""
    with applied(mutant):
        for seed in (*range(_COMMON), *_RARE, *range(_COMMON, SCHEDULES_MAX)):
            result = run_schedule(seed)
            if result.violation:
                return result
    return None


def main() -> int:
    """Print how each mutant, or the named one, is caught; return 1 if one is not."""
    name = " ".join(sys.argv[1:])
    mutants = [mutant for mutant in MUTANTS if name in ("", mutant.name)]
    missed = 0
    print(f"{'SEED':>5}  {'MUTANT':<55}  CAUGHT BY")
    for mutant in mutants:
        caught = catch(mutant)
        missed += caught is None
        seed, violation = (caught.seed, caught.violation) if caught else ("-", "NOTHING")
        print(
            f"{seed:>5}  {mutant.name:<55}  {violation.removeprefix('Violation: ').partition(': ')[0][:80]}",
            flush=True,
        )
        if name and caught:
            log: list[str] = []
            with applied(mutant):
                run_schedule(caught.seed, log)
            print(*log, violation, sep="\n")
    print(f"{len(mutants) - missed} of {len(mutants)} caught")
    return 1 if missed or not mutants else 0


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
