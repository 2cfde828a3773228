"""Every deliberate bug makes some schedule fail, unless it has a script (test_scripts.py)."""

import sys

import pytest

from tests.simulation.simulator.mutants import MUTANTS
from tests.simulation.simulator.mutation import applied, catch, is_outdated, main, read_hints
from tests.simulation.simulator.randomness import RandomStreams
from tests.simulation.simulator.schedule import run_schedule
from tests.simulation.simulator.scripts import SCRIPTS

_BY_NAME = {mutant.name: mutant for mutant in MUTANTS}
_UNSCRIPTED = [mutant for mutant in MUTANTS if mutant.name not in SCRIPTS]
_SAMPLE = _UNSCRIPTED[::10]
_REST = [mutant for mutant in _UNSCRIPTED if mutant not in _SAMPLE]


# The mutants of one test share a search, which takes minutes if most hints are outdated.
@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    "mutants",
    [
        pytest.param(_SAMPLE, id="every tenth", marks=pytest.mark.slow),
        pytest.param(_REST, id="the rest", marks=pytest.mark.release),
    ],
)
def test_each_mutant_is_caught(mutants):
    caught = dict(catch(mutants, read_hints()))
    assert [mutant.name for mutant in mutants if mutant not in caught] == [], "these need a script"
    assert [mutant.name for mutant, result in caught.items() if is_outdated(result.violation)] == []
    for seed in {result.seed for result in caught.values()}:
        assert not run_schedule(seed).violation, f"schedule {seed} must pass without a mutant"


def test_the_search_goes_on_from_a_hint_that_misses_and_blames_no_harmless_change():
    bug, other = _BY_NAME["counts a no as a yes"], _BY_NAME["decides twice"]
    harmless = other._replace(wrong=other.right)
    with applied(bug):
        miss = next(seed for seed in range(100) if not run_schedule(seed).violation)
    hints = {bug.name: miss, harmless.name: miss}
    assert [mutant for mutant, _ in catch([harmless, bug], hints, schedules_max=25)] == [bug]


def test_a_mutant_without_a_hint_is_caught():
    assert dict(catch([_BY_NAME["counts a no as a yes"]], hints={}))


def test_an_extra_draw_changes_no_other_random_stream():
    usual, changed = RandomStreams(1), RandomStreams(1)
    changed["network"].random()
    assert changed["crashes"].random() == usual["crashes"].random() != usual["network"].random()


def test_every_mutant_fits_the_source():
    for mutant in MUTANTS:
        with applied(mutant):
            pass


def test_a_mutant_that_no_longer_fits_the_source_is_reported():
    with pytest.raises(LookupError, match="does not fit"), applied(MUTANTS[0]._replace(right="no such text")):
        pass


def test_a_named_mutant_is_shown_with_the_events_that_catch_it(monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["mutation", "counts a no of an older epoch"])
    with pytest.raises(SystemExit, match=r"^0$"):
        main()
    *_, last_event, violation, _ = capsys.readouterr().out.splitlines()
    assert "batch gateway" in last_event
    assert violation.startswith("Violation: I10 HDFC is sent each decision at once")


def test_mutant_names_are_unique():
    assert len(_BY_NAME) == len(MUTANTS)
