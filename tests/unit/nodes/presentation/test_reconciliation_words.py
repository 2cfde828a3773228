"""How a reconciliation is named and worded."""

from datetime import datetime
from zoneinfo import ZoneInfo

import pytest

from interbank.v1 import reconciliation_pb2 as pb
from interbank.v1.settlement_pb2 import Window
from nodes.core.closed_loop.reconciliation import HELD, OWED
from nodes.presentation.reconciliation import ITEM_KINDS, LINES, Report, describe_item, line_code, name_period

BERLIN = ZoneInfo("Europe/Berlin")
IMPORTED = {"iban": "DE89", "first_date": "2027-01-01", "imported_through": "2027-01-30"}


def report(amounts=None, **fields):
    lines = [{"code": line_code(name), "amount_minor": (amounts or {}).get(name, 0)} for name in LINES]
    return Report(pb.GetReconciliationResponse(currency="EUR", last_date="2027-01-31", lines=lines, **fields), "")


def shown(report):
    return {line.name for part in report.parts for line in part.lines}


def test_every_line_and_every_kind_of_item_has_a_label():
    assert sorted(map(line_code, LINES)) == pb.ReconciliationLine.values()[1:]
    for section, codes in (("owed", OWED), ("held", HELD)):
        assert [line_code(name) for name, line in LINES.items() if line.section == section] == [*codes]
    kinds = pb.ReconciliationItemKind.values()[1:]
    labels = [describe_item(pb.ReconciliationItem(kind=kind)).partition(" (")[0] for kind in kinds]
    assert labels == [*ITEM_KINDS.values()]


def test_only_negative_cash_in_the_office_is_explained():
    assert LINES["cash_in_drawers"].label in report({"cash_in_office": -1}).cash_warning
    assert LINES["other_deposits"].label in report({"cash_in_office": -1}, window=1).cash_warning
    assert not report({"cash_in_drawers": -1}).cash_warning


def test_a_closed_month_shows_one_line_for_cash():
    closed = report({"cash_in_office": 7}, window=1)
    assert shown(report()) - shown(closed) == {"cash_in_drawers"}
    assert not [row for row in closed.to_rows() if "cash_in_drawers" in row]


def test_without_a_statement_the_verdict_leads_to_the_deposits_that_no_cash_covers():
    label = LINES["other_deposits"].label
    assert label in report({"other_deposits": -5}, surplus_minor=-5).verdict
    assert label not in report({"other_banks": -5}, surplus_minor=-5).verdict


@pytest.mark.parametrize(
    ("opened", "closed", "closed_by", "name"),
    [
        ("2027-01-01 00:00:00.2", "2027-02-01 00:00:00.3", "@gateway", "January 2027"),
        ("2026-12-01 00:00:00.2", "2027-01-01 00:00:00.3", "@gateway", "December 2026"),
        ("2027-01-03 09:00:00", "2027-02-02 09:00:00", "@gateway", "January 2027"),
        (None, "2027-02-15 00:00:00.3", "@gateway", "Window 7"),
        (None, "2027-02-01 00:00:00.3", "@gateway", "January 2027"),
        ("2027-01-01 00:00:00.2", "2027-01-31 18:00:00", "olga", "January 2027"),
        ("2027-01-01 00:00:00.2", "2027-01-20 18:00:00", "olga", "Window 7"),
        ("2027-01-31 00:00:00.2", "2027-02-01 00:00:00.3", "@gateway", "Window 7"),
    ],
)
def test_a_window_is_named_as_a_month_only_if_it_is_one(opened, closed, closed_by, name):
    times = {"opened_at": opened, "closed_at": closed}
    times = {field: datetime.fromisoformat(at).replace(tzinfo=BERLIN) for field, at in times.items() if at}
    assert name_period(Window(number=7, closed_by=closed_by, **times), BERLIN) == name


def test_a_bank_without_an_iban_shows_the_cash_and_hides_no_amount():
    assert "cash_in_office" in shown(report())
    assert shown(report(iban="DE89", banks=["A", "B"])) == set(LINES) > shown(report())
    assert "real_account" not in shown(report())
    assert shown(report(dict.fromkeys(LINES, 1))) == set(LINES)


@pytest.mark.parametrize(
    ("fields", "is_shortfall", "lacks_statements"),
    [
        ({}, False, False),
        ({"iban": "DE89"}, False, True),
        (IMPORTED, True, False),
        (IMPORTED | {"imported_through": "2027-01-20"}, True, True),
        (
            IMPORTED | {"window": 1, "obstacles": [{"kind": "SIGNING_OBSTACLE_KIND_MISSING_STATEMENTS"}]},
            True,
            True,
        ),
        (IMPORTED | {"window": 1, "imported_through": "2027-01-31"}, True, False),
    ],
)
def test_a_shortfall_needs_a_statement_and_a_month_needs_its_last_day(fields, is_shortfall, lacks_statements):
    found = report(surplus_minor=-1, **fields)
    assert (found.is_shortfall, found.lacks_statements) == (is_shortfall, lacks_statements)


@pytest.mark.parametrize(("cash_minor", "is_suspect"), [(0, False), (2, True)])
def test_the_deposits_of_a_bank_in_a_scheme_are_suspect_only_if_it_takes_cash(cash_minor, is_suspect):
    found = report({"other_deposits": -5, "cash_in_drawers": cash_minor}, surplus_minor=-5, banks=["A", "B"])
    assert (LINES["other_deposits"].label in found.verdict) == is_suspect
