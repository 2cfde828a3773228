"""The two tables that word a decline: one for customers, and one for staff."""

import pytest

from interbank import describe_reason
from interbank.declines import REASON_TEXTS
from interbank.v1.payment_pb2 import DeclineReason
from nodes.core.models import Reason
from nodes.presentation.declines import CAUSES, explain_decline

NUMBERS = sorted(filter(None, DeclineReason.values()))


def test_customers_have_one_line_for_each_reason_in_the_order_of_the_enum():
    assert list(REASON_TEXTS) == [Reason(number).name.lower() for number in NUMBERS]


def test_staff_have_one_line_for_each_reason_in_the_order_of_the_enum():
    assert list(CAUSES) == NUMBERS


@pytest.mark.parametrize(
    "word",
    [
        lambda number: describe_reason(Reason(number).name.lower()),
        lambda number: explain_decline(number, "alice", "bob"),
    ],
)
def test_no_two_reasons_read_the_same(word):
    assert len({*map(word, NUMBERS)}) == len(NUMBERS)


def test_a_reason_from_a_later_release_is_still_shown():
    assert "99" in describe_reason("decline_reason_99")
    assert "99" in explain_decline(99)


@pytest.mark.parametrize("reason", [Reason.ACCOUNT_FROZEN, Reason.PAYEE_CANNOT_RECEIVE, Reason.INSUFFICIENT_FUNDS])
def test_a_decline_makes_no_claim_about_the_present_state_of_an_account(reason):
    for text in explain_decline(reason), describe_reason(reason.name.lower()):
        assert not {"is", "has", "cannot"} & set(text.split())
