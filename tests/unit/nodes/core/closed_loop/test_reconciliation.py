"""Whatever an entry or a deposit is, it moves the surplus and its explanation by the same amount."""

from datetime import date

import pytest

from interbank.v1 import reconciliation_pb2 as pb
from nodes.core.closed_loop import reconciliation as rules
from nodes.core.closed_loop.reconciliation import EntryFacts, FundingFacts, Line, Reconciliation
from nodes.core.settlement import find_last_day


def is_explained(signs, gain_minor):
    """Return whether the books agree after an amount of 7 has changed the balances by ``gain_minor``."""
    found = Reconciliation()
    found.add(signs, 7)
    found.add(rules.BANK_TOTAL, gain_minor)
    return found.sections().is_explained


def test_the_lines_match_the_proto():
    assert {f"RECONCILIATION_LINE_{line.name}": line for line in Line} == dict(pb.ReconciliationLine.items()[1:])


def test_every_entry_is_explained():
    for facts in map(EntryFacts, range(2 ** len(EntryFacts))):
        is_deposited = EntryFacts.CREDIT in facts and EntryFacts.CREDITED in facts
        assert is_explained(rules.classify_entry(facts), 7 if is_deposited else 0), facts


@pytest.mark.parametrize("has_account", [False, True])
def test_every_deposit_and_withdrawal_is_explained_by_one_line(has_account):
    for facts in map(FundingFacts, range(2 ** len(FundingFacts))):
        signs = rules.classify_funding(facts, has_account=has_account)
        assert len(signs) == 1
        assert is_explained(signs, -7 if FundingFacts.WITHDRAWAL in facts else 7), facts


def test_a_balance_without_a_record_is_not_explained():
    assert not is_explained({}, 1)


@pytest.mark.parametrize(
    ("opened", "closed", "is_scheduled", "last"),
    [
        ("2027-01-01", "2027-02-01", True, "2027-01-31"),
        ("2027-01-01", "2027-02-03", True, "2027-01-31"),
        ("2027-01-05", "2027-01-06", True, "2027-01-05"),
        ("2027-01-06", "2027-01-06", True, "2027-01-06"),
        ("2027-01-01", "2027-02-01", False, "2027-02-01"),
        ("2027-01-30", "2027-01-31", True, "2027-01-30"),
        ("2026-12-01", "2027-01-31", True, "2026-12-31"),
        ("2026-12-31", "2027-01-31", True, "2027-01-31"),  # The cluster has since moved to a zone further west.
        ("2027-01-10", "2027-01-31", True, "2027-01-31"),
    ],
)
def test_a_scheduled_window_ends_with_its_month_or_its_day(opened, closed, is_scheduled, last):
    days = map(date.fromisoformat, (opened, closed))
    assert find_last_day(*days, is_scheduled=is_scheduled).isoformat() == last


@pytest.mark.parametrize(("today", "is_overdue"), [(8, False), (9, True)])
def test_a_statement_is_overdue_after_seven_whole_days(today, is_overdue):
    assert rules.is_statement_overdue(date(2027, 1, 1), date(2027, 1, today)) is is_overdue
