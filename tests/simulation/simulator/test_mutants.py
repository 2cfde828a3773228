"""Each deliberate bug is found by some schedule: the simulator would have told."""

import re
import sys

import pytest

from tests.simulation.simulator.mutants import MUTANTS, SCHEDULES_MAX, Mutant, applied, catch, main
from tests.simulation.simulator.schedule import run_schedule

pytestmark = pytest.mark.timeout(600)  # most take a second; of one core, which others may want as well


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_each_deliberate_bug_is_caught(mutant):
    caught = catch(mutant)
    assert caught is not None, f"not within {SCHEDULES_MAX} schedules"
    assert not re.match("NameError|AttributeError: (?!'NoneType')", caught.violation), "it names what is gone"
    assert not run_schedule(caught.seed).violation, "the bug is gone afterwards, and so is the violation"


def test_a_mutant_that_no_longer_fits_the_source_is_reported():
    misfit = Mutant("is out of date", MUTANTS[0].owner, MUTANTS[0].function, "no such text", "")
    with pytest.raises(LookupError, match="does not fit"), applied(misfit):
        pass


def test_a_named_mutant_is_shown_with_the_schedule_that_catches_it(monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["mutants", "commits on the first yes"])
    assert main() == 0
    *_, last_turn, violation, _ = capsys.readouterr().out.splitlines()
    assert "turn gateway" in last_turn
    assert violation.startswith("Violation: I2 all banks voted yes on what commits: Decision(")


def test_mutant_names_are_unique():
    assert len({mutant.name for mutant in MUTANTS}) == len(MUTANTS)
