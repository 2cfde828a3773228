"""A bug in a rule about money fails the audit, even if the gateway, the banks and the auditor all have that bug.

Each scenario orders something that the correct rules decline or book correctly. It runs once with those rules, and
once with each of its bugs, which stays in place during the audit.
"""

from contextlib import ExitStack

import pytest

from nodes.core.ledger import Account, Hold
from nodes.core.models import Transaction
from nodes.core.settlement import Window
from tests.simulation.simulator.mutation import applied
from tests.support.checkout import TERMS, write_checkout_history
from tests.support.every_kind import payment, write_history
from tests.support.in_process_cluster import InProcessCluster
from tests.support.rule_bugs import (
    BUGS,
    charge_at,
)

pytestmark = pytest.mark.slow


def findings_of(scenario, folder):
    cluster = InProcessCluster(folder)
    scenario(cluster)
    cluster.stop()
    return [str(finding) for finding in cluster.audit().findings]


@pytest.mark.parametrize("scenario", BUGS)
def test_the_correct_rules_pass_the_audit(scenario, tmp_path):
    assert findings_of(scenario, tmp_path) == []


@pytest.mark.parametrize(
    ("scenario", "message", "mutants"),
    [pytest.param(scenario, *bug, id=name) for scenario, bugs in BUGS.items() for name, *bug in bugs],
)
def test_a_bug_in_the_rules_fails_the_audit(scenario, message, mutants, tmp_path):
    with ExitStack() as stack:
        for mutant in mutants:
            stack.enter_context(applied(mutant))
        findings = findings_of(scenario, tmp_path)
    assert any(message in finding for finding in findings), findings


def test_a_charge_that_is_accepted_before_midnight_and_recorded_after_it_counts_for_the_earlier_day(tmp_path):
    def scenario(cluster):
        charge_at(cluster, TERMS, "2027-03-01T23:59:59Z", "2027-03-02T12:00Z")
        assert cluster.gateway.coordinator.totals.flows["ICICI"]["HDFC"].gross_minor == 120

    assert findings_of(scenario, tmp_path) == []


@pytest.mark.parametrize("write", [write_history, write_checkout_history])
def test_the_audit_calls_no_rule_that_is_a_method_of_a_record(write, tmp_path, monkeypatch):
    """The import contract cannot see these calls."""
    write(tmp_path)
    cluster = InProcessCluster(tmp_path)
    cluster.submit(payment(5), missed_by="HDFC")
    cluster.stop()
    rules = {
        Window: "debts",
        Hold: "held_minor",
        Account: "available",
        Transaction: "banks request_key",
    }
    for record, names in rules.items():
        for name in names.split():
            monkeypatch.delattr(record, name)
    assert cluster.audit().findings == []
