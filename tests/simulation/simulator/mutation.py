"""Mutation testing: applies each deliberate bug of mutants.py to the real code, and finds a schedule that fails.

With the name of one mutant, it also prints every event of that schedule.
"""

import inspect
import re
import sys
import textwrap
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import click

from tests.simulation.simulator import mutants as mutants_module
from tests.simulation.simulator.mutants import MUTANTS, Mutant
from tests.simulation.simulator.schedule import OWN_LEDGER_SEEDS, PLAIN_EVERY, Result, has_checkout, run_schedule

SCHEDULES_MAX = 30_000


@contextmanager
def applied(mutant: Mutant) -> Iterator[None]:
    """Apply a bug to the real code within this context. Raises LookupError if its text is not there once."""
    original = vars(mutant.owner)[mutant.function]
    source = textwrap.dedent(inspect.getsource(original))
    if source.count(mutant.right) != 1:
        raise LookupError(f"the mutant {mutant.name!r} does not fit {mutant.function} any more: {mutant.right!r}")
    namespace: dict[str, Any] = {}
    # Outside its class statement, a method cannot call super() without arguments.
    source = source.replace("super()", f"super({mutant.owner.__name__}, self)")
    exec(source.replace(mutant.right, mutant.wrong), original.__globals__, namespace)
    setattr(mutant.owner, mutant.function, namespace[mutant.function])
    try:
        yield
    finally:
        setattr(mutant.owner, mutant.function, original)


def catch(mutant: Mutant, *, search: bool = False) -> Result | None:
    """Return the result of the mutant's known schedule if that fails with the bug, and otherwise None.

    With ``search``, it goes on to `SCHEDULES_MAX` more seeds, which can take minutes. It tries only schedules
    of the known seed's sort: plain, mixed, mixed with checkout, or with own ledgers.
    """
    count = SCHEDULES_MAX if search else 0
    seeds = [seed for seed in range(count) if _sort_of(seed) == _sort_of(mutant.seed)]
    if mutant.seed >= OWN_LEDGER_SEEDS:
        seeds = [*range(OWN_LEDGER_SEEDS, OWN_LEDGER_SEEDS + count)]
    with applied(mutant):
        for seed in (mutant.seed, *seeds):
            result = run_schedule(seed)
            if result.violation:
                return result
    return None


def _sort_of(seed: int) -> tuple[bool, bool]:
    return seed % PLAIN_EVERY > 0, has_checkout(seed)


@click.command()
@click.argument("words", nargs=-1, metavar="[NAME]")
@click.option("--update-seeds", is_flag=True, help="Replace each seed that no longer catches its mutant.")
def main(words: tuple[str, ...], update_seeds: bool) -> None:
    """Print how each mutant, or the named one, is caught. Exit with 1 if one survives."""
    name = " ".join(words)
    mutants = [mutant for mutant in MUTANTS if name in ("", mutant.name)]
    print(f"{'SEED':>7}  {'MUTANT':<58}  CAUGHT BY")
    seeds: dict[str, int] = {}
    for mutant in mutants:
        result = catch(mutant, search=update_seeds)
        _print_result(mutant, result, with_events=bool(name))
        if result:
            seeds[mutant.name] = result.seed
    if update_seeds:
        _save_seeds(seeds)
    print(f"{len(seeds)} of {len(mutants)} caught")
    sys.exit(0 if mutants and len(seeds) == len(mutants) else 1)


def _print_result(mutant: Mutant, result: Result | None, *, with_events: bool) -> None:
    seed, violation = (result.seed, result.violation) if result else ("-", "NOTHING")
    claim = violation.removeprefix("Violation: ").partition(": ")[0][:80]
    print(f"{seed:>7}  {mutant.name:<58}  {claim}", flush=True)
    if with_events and result:
        log: list[str] = []
        with applied(mutant):
            run_schedule(result.seed, log)
        print(*log, violation, sep="\n")


def _save_seeds(seeds: dict[str, int]) -> None:
    def replace(match: re.Match[str]) -> str:
        seed, name = match.groups()
        return f'Mutant({seeds.get(name, seed)}, "{name}"'

    path = Path(mutants_module.__file__)
    path.write_text(re.sub(r'Mutant\((\d+), "([^"]*)"', replace, path.read_text()))


if __name__ == "__main__":
    main()
