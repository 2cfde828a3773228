"""Records that agree are matched in whatever order they arrive, and no others are."""

from itertools import permutations

import pytest
from msgspec.structs import replace

from nodes.audit.matching import Matcher
from nodes.core.ledger import Entry
from nodes.core.models import Decision, Outcome, Reason, Transaction
from nodes.storage import Grouping

A, B = bytes(15) + b"a", bytes(15) + b"b"


def decision(payment_id, payer_bank="SBI", payee_bank="HDFC", amount_minor=5, outcome=2, epoch=1):
    payment = Transaction(payment_id, "alice", payer_bank, "bob", payee_bank, amount_minor, "INR", "")
    return Decision(9, epoch, payment, Outcome(outcome), Reason.NONE, 1, 2)


def entry(payment_id, debit, credit, amount_minor=5, outcome=2, currency="INR"):
    return Entry(
        payment_id, "alice", 1, 9, Outcome(outcome), Reason.NONE, 3, debit, credit, amount_minor, currency
    )


IN_DOLLARS = entry(A, "@SBI/INR", "bob", currency="USD")
PAID, RECEIVED = entry(A, "alice", "@HDFC/INR"), entry(A, "@SBI/INR", "bob")
REFERRING = replace(RECEIVED, reference=(B, "bob"))
ABORTED = entry(A, "", "", 0, outcome=3)
INSIDE = entry(B, "alice", "bob")
OPENING = entry(b"", "@paid-in/INR", "alice")


@pytest.fixture(autouse=True, params=[0, 1000], ids=["on disk", "in memory"])
def items_in_memory(request, monkeypatch):
    monkeypatch.setattr("nodes.audit.matching._ITEMS_IN_MEMORY_MAX", request.param)


def unmatched(*pages):
    matcher = Matcher(["SBI", "HDFC"], Grouping())
    for bank, *page in pages:
        if bank == "gateway":
            matcher.add_decisions(page)
        else:
            matcher.add_entries(bank, page)
    return {key[0] for key in matcher.unmatched()}


def test_records_that_agree_are_matched_in_any_order():
    both = ("gateway", decision(A), decision(B, "SBI", "SBI")), ("SBI", OPENING, PAID, INSIDE), ("HDFC", RECEIVED)
    apart = (
        ("gateway", decision(A)),
        ("gateway", decision(B, "SBI", "SBI")),
        ("SBI", INSIDE, PAID),
        ("HDFC", RECEIVED),
    )
    for pages in (*permutations(both), *permutations(apart)):
        assert unmatched(*pages) == set()


def test_a_decline_is_matched_with_any_subset_of_its_aborts():
    """Otherwise an audit would hold every payment ever declined in memory."""
    declined = "gateway", decision(A, outcome=3)
    for pages in (declined, ("SBI", ABORTED), ("HDFC", ABORTED)), (declined, ("HDFC", ABORTED)), (declined,):
        for order in permutations(pages):
            assert unmatched(*order) == set()


MISMATCHES = [
    ("it was not posted", [("gateway", decision(A)), ("SBI", PAID)]),
    ("it was not decided", [("SBI", PAID)]),
    ("it was declined", [("gateway", decision(A, outcome=3)), ("SBI", PAID), ("HDFC", RECEIVED)]),
    ("it was aborted", [("SBI", ABORTED)]),
    ("it was aborted and posted", [("gateway", decision(A)), ("SBI", PAID, ABORTED), ("HDFC", RECEIVED)]),
    ("another epoch was aborted", [("gateway", decision(A, outcome=3, epoch=2)), ("SBI", ABORTED)]),
    ("it was aborted twice", [("gateway", decision(A, outcome=3)), ("SBI", ABORTED), ("SBI", ABORTED)]),
    ("another amount", [("gateway", decision(A)), ("SBI", PAID), ("HDFC", entry(A, "@SBI/INR", "bob", 6))]),
    ("another currency", [("gateway", decision(A)), ("SBI", PAID), ("HDFC", IN_DOLLARS)]),
    ("another kind", [("gateway", decision(A)), ("SBI", PAID), ("HDFC", replace(RECEIVED, kind=9))]),
    ("another reference", [("gateway", decision(A)), ("SBI", PAID), ("HDFC", REFERRING)]),
    ("another account", [("gateway", decision(A)), ("SBI", PAID), ("HDFC", entry(A, "@SBI/INR", "eve"))]),
    ("another epoch was posted", [("gateway", decision(A, epoch=2)), ("SBI", PAID), ("HDFC", RECEIVED)]),
    ("it was posted twice", [("gateway", decision(A)), ("SBI", PAID, PAID), ("HDFC", RECEIVED)]),
    ("it comes twice", [("SBI", PAID), ("SBI", PAID), ("gateway", decision(A)), ("HDFC", RECEIVED)]),
    ("it was posted at the other bank", [("gateway", decision(A)), ("HDFC", PAID), ("SBI", RECEIVED)]),
]  # fmt: skip


@pytest.mark.parametrize("pages", [case[1] for case in MISMATCHES], ids=[case[0] for case in MISMATCHES])
def test_only_payments_whose_records_differ_stay_unmatched(pages):
    matching = ("gateway", decision(B, "SBI", "SBI")), ("SBI", INSIDE)
    for order in permutations(pages):
        assert unmatched(matching[0], *order, matching[1]) == {A}


def test_the_postings_of_a_bank_that_is_not_audited_are_not_expected():
    """The recovery of one bank would otherwise keep every payment in memory."""
    assert unmatched(("gateway", decision(A, "ICICI", "HDFC")), ("HDFC", entry(A, "@ICICI/INR", "bob"))) == set()
