"""Each scripted scenario passes with the real code, and fails with each of its mutants."""

import pytest

from tests.simulation.simulator.mutants import MUTANTS
from tests.simulation.simulator.mutation import applied, is_outdated
from tests.simulation.simulator.rule_checks import GatewayRuleChecks
from tests.simulation.simulator.scripts import ALL_SCRIPTS, SCRIPTS
from tests.simulation.simulator.scripts.kinds import the_credit_of_a_window_covers_only_what_commits_in_that_window

_BY_NAME = {mutant.name: mutant for mutant in MUTANTS}


@pytest.mark.parametrize("script", ALL_SCRIPTS, ids=lambda script: script.play.__name__)
def test_a_script_passes(script):
    log: list[str] = []
    try:
        script.run(log)
    except Exception as error:
        error.add_note("\n".join(log))
        raise


@pytest.mark.parametrize("name", SCRIPTS)
@pytest.mark.slow
@pytest.mark.ci
def test_a_script_fails_with_its_mutant(name):
    with applied(_BY_NAME[name]):
        violation = SCRIPTS[name].find_violation()
    assert violation
    assert not is_outdated(violation)


@pytest.mark.parametrize("name", the_credit_of_a_window_covers_only_what_commits_in_that_window.mutants)
def test_a_cap_that_does_not_bound_the_debt_is_caught_without_knowing_the_formula(monkeypatch, name):
    for check in ("_check_totals", "_check_start"):
        monkeypatch.setattr(GatewayRuleChecks, check, lambda *_: None)
    with applied(_BY_NAME[name]):
        assert "takes a bank over its cap" in SCRIPTS[name].find_violation()
