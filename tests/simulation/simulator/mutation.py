"""Mutation testing: applies each deliberate bug of mutants.py to the real code, and finds a schedule that fails.

hints.json contains a seed for each mutant. That seed is only a hint: if its schedule passes, a search goes on to
other schedules of the same sort. A mutant that is too rare for the search has a script in scripts/ instead.
"""

import inspect
import json
import re
import sys
import textwrap
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import cache
from itertools import count, islice
from pathlib import Path
from typing import Any

import click

from tests.simulation.simulator.mutants import MUTANTS, Mutant
from tests.simulation.simulator.schedule import (
    GROUP_SEEDS,
    OWN_LEDGER_SEEDS,
    PLAIN_EVERY,
    RECOVERY_SEEDS,
    Result,
    has_checkout,
    run_schedule,
    tune_garbage_collector,
)
from tests.simulation.simulator.scripts import SCRIPTS

SCHEDULES_MAX = 10_000
"""The bound of a search. It misses a bug that one schedule in 1,000 reveals once in 22,000 searches."""
_HINTS_PATH = Path(__file__).with_name("hints.json")
_ANY_SORT = "any"


def read_hints() -> dict[str, int]:
    """Return the seed that last caught each mutant, by the mutant's name."""
    return dict(json.loads(_HINTS_PATH.read_text()))


@contextmanager
def applied(mutant: Mutant) -> Iterator[None]:
    """Apply a bug to the real code within this context. Raises LookupError if its text is not there once."""
    original = vars(mutant.owner)[mutant.function]
    setattr(mutant.owner, mutant.function, _compile(mutant, original))
    try:
        yield
    finally:
        setattr(mutant.owner, mutant.function, original)


@cache
def _compile(mutant: Mutant, original: Any) -> object:
    source = textwrap.dedent(inspect.getsource(original))
    if source.count(mutant.right) != 1:
        raise LookupError(f"the mutant {mutant.name!r} does not fit {mutant.function} any more: {mutant.right!r}")
    namespace: dict[str, Any] = {}
    # Outside its class statement, a method cannot call super() without arguments.
    source = source.replace("super()", f"super({mutant.owner.__name__}, self)")
    exec(source.replace(mutant.right, mutant.wrong), original.__globals__, namespace)
    return namespace[mutant.function]


def is_outdated(violation: str) -> bool:
    """Return whether a mutant failed only because it uses a name or a signature that has changed."""
    return bool(re.match("NameError|TypeError|AttributeError: (?!'NoneType')", violation))


def catch(
    mutants: Iterable[Mutant], hints: Mapping[str, int], schedules_max: int = SCHEDULES_MAX
) -> Iterator[tuple[Mutant, Result]]:
    """Yield each mutant that is caught, with the result of a schedule that fails with that mutant alone.

    If a mutant survives its hint, this tries up to ``schedules_max`` schedules of the hint's sort, or of all sorts
    if there is no hint. The caller must check that the schedule passes without the mutant.
    """
    survivors = defaultdict[str, list[Mutant]](list)
    for mutant in mutants:
        if (hint := hints.get(mutant.name)) is None:
            survivors[_ANY_SORT].append(mutant)
        elif caught := _try_together([mutant], hint):
            yield from caught.items()
        else:
            survivors[_sort_of(hint)].append(mutant)
    for sort, remaining in survivors.items():
        yield from _search(remaining, islice(_generate_seeds(sort), schedules_max))


def _search(mutants: list[Mutant], seeds: Iterable[int]) -> Iterator[tuple[Mutant, Result]]:
    """Run each schedule with many mutants at once, since it reveals few or none of them (group testing)."""
    for seed in seeds:
        for group in _form_groups(mutants):
            caught = _try_together(group, seed)
            yield from caught.items()
            mutants = [mutant for mutant in mutants if mutant not in caught]


def _form_groups(mutants: Iterable[Mutant]) -> Iterable[list[Mutant]]:
    """Split the mutants so that no two in a group replace the same function."""
    groups, patches = defaultdict[int, list[Mutant]](list), Counter[object]()
    for mutant in mutants:
        patches[mutant.owner, mutant.function] += 1
        groups[patches[mutant.owner, mutant.function]].append(mutant)
    return groups.values()


def _try_together(group: Sequence[Mutant], seed: int) -> dict[Mutant, Result]:
    """Run a schedule with all of these mutants. If it fails, bisect for the mutants that fail it alone."""
    with ExitStack() as stack:
        for mutant in group:
            stack.enter_context(applied(mutant))
        result = run_schedule(seed)
    if not result.violation:
        return {}
    return {group[0]: result} if len(group) == 1 else _bisect(group, seed)


def _bisect(failing: Sequence[Mutant], seed: int) -> dict[Mutant, Result]:
    first, second = failing[: len(failing) // 2], failing[len(failing) // 2 :]
    caught = _try_together(first, seed)
    # If the first half passes, the second half needs no run to show that it fails.
    return caught | (_try_together if caught or len(second) == 1 else _bisect)(second, seed)


def _sort_of(seed: int) -> str:
    if seed >= GROUP_SEEDS:
        return "groups"
    if seed >= RECOVERY_SEEDS:
        return "recoveries"
    if seed >= OWN_LEDGER_SEEDS:
        return "own ledgers"
    return "checkout" if has_checkout(seed) else "mixed" if seed % PLAIN_EVERY else "plain"


def _generate_seeds(sort: str) -> Iterator[int]:
    seeds = (first + number for number in count() for first in (0, OWN_LEDGER_SEEDS, RECOVERY_SEEDS, GROUP_SEEDS))
    return (seed for seed in seeds if sort in (_ANY_SORT, _sort_of(seed)))


@click.command()
@click.argument("words", nargs=-1, metavar="[NAME]")
@click.option(
    "--update-hints",
    is_flag=True,
    help="Save the seed that caught each mutant in hints.json, so that later runs try that seed first.",
)
def main(words: tuple[str, ...], update_hints: bool) -> None:
    """Check that the simulator detects each mutant, which is a deliberate bug in the real code.

    For each mutant, the command prints the seed of a failing schedule and the check that caught the bug. If you
    pass the NAME of a mutant, it tests only that mutant, and prints every event of the failing schedule. The
    command exits with status 1 if a mutant is not detected.
    """
    name, hints = " ".join(words), read_hints()
    mutants = [mutant for mutant in MUTANTS if name in ("", mutant.name)]
    survivors = {mutant.name for mutant in mutants}
    print(f"{'SEED':>7}  {'MUTANT':<58}  CAUGHT BY")
    for mutant in mutants:
        if mutant.name in SCRIPTS and _replay(mutant, None, with_events=bool(name)):
            survivors.remove(mutant.name)
    for mutant, result in catch([mutant for mutant in mutants if mutant.name not in SCRIPTS], hints):
        if _replay(mutant, result.seed, with_events=bool(name)):
            survivors.remove(mutant.name)
            hints[mutant.name] = result.seed
    for survivor in sorted(survivors):
        print(f"{'-':>7}  {survivor:<58}  NOTHING")
    if update_hints:
        names = sorted({mutant.name for mutant in MUTANTS}.intersection(hints).difference(SCRIPTS))
        _HINTS_PATH.write_text(json.dumps({name: hints[name] for name in names}, indent=2) + "\n")
    print(f"{len(mutants) - len(survivors)} of {len(mutants)} caught")
    sys.exit(0 if mutants and not survivors else 1)


def _replay(mutant: Mutant, seed: int | None, *, with_events: bool) -> bool:
    """Return whether a schedule, or else the mutant's script, fails with the mutant, and print how it fails."""
    log: list[str] | None = [] if with_events else None
    with applied(mutant):
        violation = SCRIPTS[mutant.name].find_violation(log) if seed is None else run_schedule(seed, log).violation
    if violation:
        claim = violation.removeprefix("Violation: ").partition(": ")[0][:80]
        print(f"{'script' if seed is None else seed:>7}  {mutant.name:<58}  {claim}", flush=True)
    if log:
        print(*log, violation, sep="\n")
    return bool(violation)


if __name__ == "__main__":
    tune_garbage_collector()
    main()
