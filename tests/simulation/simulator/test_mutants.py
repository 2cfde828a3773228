"""Every deliberate bug makes some schedule fail."""

import re
import sys

import pytest

from tests.simulation.simulator.mutants import MUTANTS
from tests.simulation.simulator.mutation import applied, catch, main
from tests.simulation.simulator.rule_checks import GatewayRuleChecks
from tests.simulation.simulator.schedule import run_schedule


@pytest.mark.parametrize(
    "mutant",
    [pytest.param(each, marks=pytest.mark.slow if index % 10 else ()) for index, each in enumerate(MUTANTS)],
    ids=lambda mutant: mutant.name,
)
def test_each_mutant_is_caught(mutant):
    result = catch(mutant)
    assert result is not None, "find a new seed with `make mutants OPTIONS=--update-seeds`"
    is_stale = re.match("NameError|TypeError|AttributeError: (?!'NoneType')", result.violation)
    assert not is_stale, "the mutant uses a name or a signature that has changed"
    assert not run_schedule(result.seed).violation, "the same schedule passes without the bug"


@pytest.mark.parametrize(
    "name",
    [
        "counts a closed window's credit towards the cap",
        "covers an authorization with the open window's credit",
        "commits on the credit of a window that has closed",
    ],
)
def test_a_cap_that_does_not_bound_the_debt_is_caught_without_knowing_the_formula(monkeypatch, name):
    for check in ("_check_totals", "_check_start"):
        monkeypatch.setattr(GatewayRuleChecks, check, lambda *_: None)
    result = catch(next(mutant for mutant in MUTANTS if mutant.name == name))
    assert "takes a bank over its cap" in result.violation


def test_a_mutant_that_no_longer_fits_the_source_is_reported():
    with pytest.raises(LookupError, match="does not fit"), applied(MUTANTS[0]._replace(right="no such text")):
        pass


def test_a_named_mutant_is_shown_with_the_schedule_that_catches_it(monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["mutation", "counts a no as a yes"])
    with pytest.raises(SystemExit, match=r"^0$"):
        main()
    *_, last_event, violation, _ = capsys.readouterr().out.splitlines()
    assert "batch gateway" in last_event
    assert violation.startswith("Violation: I2 a commit has a yes vote from every bank: Decision(")


def test_mutant_names_are_unique():
    assert len({mutant.name for mutant in MUTANTS}) == len(MUTANTS)
