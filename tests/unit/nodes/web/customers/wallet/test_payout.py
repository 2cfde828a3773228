"""The wallet tells the states of a payout apart, and gives the day on which the bank sent it."""

from zoneinfo import ZoneInfo

from interbank.v1 import payout_pb2 as pb
from nodes.web.customers.wallet.payout import _describe_state

ZONE = ZoneInfo("America/Los_Angeles")


def test_each_state_that_a_member_sees_has_its_own_words():
    names = "OWED", "OPEN", "SENT", "RETURNED", "PUT_BACK", "PAID_BY_HAND", "IN_DOUBT"
    assert len({_describe_state(pb.Payout(state=f"PAYOUT_STATE_{name}"), ZONE) for name in names}) == len(names)


def test_only_a_payout_that_has_not_come_back_shows_its_booking_date():
    for state, is_shown in (pb.PAYOUT_STATE_SENT, True), (pb.PAYOUT_STATE_RETURNED, False):
        assert ("5 Jan 2027" in _describe_state(pb.Payout(state=state, sent_date="2027-01-05"), ZONE)) == is_shown
