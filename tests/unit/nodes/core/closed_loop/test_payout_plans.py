"""What an approver is warned of, and the IDs by which a payout is found again."""

from collections import Counter
from uuid import uuid4

import pytest
from msgspec.structs import replace

from nodes.core.closed_loop import payout_plans as rules
from nodes.core.closed_loop import payouts as records
from nodes.core.closed_loop.payouts import DestinationSource, LeftOut, Note, Payout, PayoutDestination, PayoutRun
from nodes.core.funding.payout_ids import first_payment_id, new_payout_id, payout_id_of
from nodes.core.models import Kind
from nodes.core.roles import Role
from nodes.core.users.registry import Merchant, User

MEMBERS = PayoutRun("run", "HDFC", 0, "EUR", 100, "dave", pain_version="09")
STALLS = replace(MEMBERS, window=1)
ANN = User("ann", Role.CUSTOMER, "password", "credentials")
OWN = PayoutDestination("ann", "DE1", "Ann Roe", DestinationSource.MEMBER, 50, "ann", "HDFC", requested_at_us=50)
BY_DAVE = replace(OWN, source=DestinationSource.STAFF, set_by="dave", requested_at_us=0)
CLAIM = Payout("new", "run", "ann", "HDFC", 10, 100)
SENT = replace(CLAIM, id="old", iban="DE2", created_at_us=40, sent_date="2027-01-01")
RETURNED = replace(SENT, iban="DE1", returned_date="2027-01-02")
PUT_BACK = replace(SENT, iban="DE1", sent_date="", resolution=records.PayoutResolution.PUT_BACK)


@pytest.mark.parametrize(
    ("run", "destination", "earlier", "notes"),
    [
        (MEMBERS, OWN, [], 0),
        (MEMBERS, replace(OWN, holder="Roe, Ann Mary"), [], 0),
        (MEMBERS, replace(OWN, holder="Mallory Roe"), [], Note.OTHER_HOLDER),
        (MEMBERS, replace(OWN, holder="Ann Roé"), [], Note.TRANSLITERATED),
        (MEMBERS, replace(OWN, is_changed=True), [], Note.CHANGED_IBAN),
        (MEMBERS, OWN, [SENT], Note.CHANGED_IBAN),
        (MEMBERS, OWN, [replace(SENT, iban="DE1", shortfall_minor=4)], Note.EARLIER_LOSS),
        (MEMBERS, OWN, [RETURNED], Note.FAILED_BEFORE),
        (MEMBERS, OWN, [replace(CLAIM, iban="DE1"), PUT_BACK], Note.FAILED_BEFORE),
        (MEMBERS, OWN, [replace(PUT_BACK, iban="", is_erased=True, created_at_us=60)], Note.FAILED_BEFORE),
        (MEMBERS, OWN, [replace(PUT_BACK, iban="", is_erased=True)], 0),
        (MEMBERS, OWN, [replace(RETURNED, iban="DE2")], 0),
        (MEMBERS, OWN, [replace(SENT, iban="DE1"), RETURNED], 0),
        (STALLS, BY_DAVE, [], Note.SET_BY_PROPOSER),
        (STALLS, BY_DAVE, [replace(SENT, iban="DE1", created_at_us=60)], 0),
        (STALLS, BY_DAVE, [replace(CLAIM, iban="DE1", created_at_us=60)], Note.SET_BY_PROPOSER),
    ],
)
def test_a_destination_is_unusual_until_the_bank_has_sent_money_to_it(run, destination, earlier, notes):
    payee = rules.Payee(ANN, destination, earlier)
    assert rules.find_notes(run, rules.address(run, CLAIM, payee), payee, "Ann Roe", Counter()) == notes


@pytest.mark.parametrize(
    ("run", "user", "destination", "reason"),
    [
        (MEMBERS, ANN, OWN, LeftOut.NONE),
        (MEMBERS, replace(ANN, secured_at_us=60), OWN, LeftOut.REQUEST_ENDED),
        (MEMBERS, ANN, replace(OWN, bank="ICICI"), LeftOut.REQUEST_ENDED),
        (STALLS, ANN, BY_DAVE, LeftOut.NONE),
        (STALLS, ANN, OWN, LeftOut.NO_IBAN),
        *((MEMBERS, ANN, replace(OWN, iban=it), LeftOut.OUTSIDE_EEA) for it in ("CH1", "GB1", "MC1", "TR1")),
        *((MEMBERS, ANN, replace(OWN, iban=it), LeftOut.NONE) for it in ("LI1", "NO1", "PL1")),
        (replace(MEMBERS, pain_version=""), ANN, replace(OWN, iban="CH1"), LeftOut.NONE),
        (replace(STALLS, pain_version=""), ANN, None, LeftOut.NONE),
        (STALLS, replace(ANN, merchant=Merchant("Desk", is_cashier=True)), BY_DAVE, LeftOut.CASHIER),
    ],
)
def test_only_the_right_kind_of_destination_is_paid(run, user, destination, reason):
    payee = rules.Payee(user, destination, [])
    assert rules.find_obstacle(run, rules.address(run, CLAIM, payee), payee, ()) is reason


@pytest.mark.parametrize(
    ("destination", "is_leaver", "days", "reason"),
    [
        (OWN, False, 6.9, LeftOut.MAIL_RESET),
        (OWN, False, -1, LeftOut.MAIL_RESET),  # The run was planned before the reset.
        (OWN, False, 7, LeftOut.NONE),
        (OWN, True, 6.9, LeftOut.MAIL_RESET),
        (OWN, True, 7, LeftOut.NONE),
        (BY_DAVE, True, 0, LeftOut.NONE),
    ],
)
def test_a_members_own_iban_gets_nothing_for_seven_days_after_a_mailed_reset(destination, is_leaver, days, reason):
    reset_at_us, owed = 10**15, replace(CLAIM, id="owed", run_id="", withdrawal_id="w", withdrawn_sequence=1)
    run = replace(MEMBERS, planned_at_us=reset_at_us + int(days * 86_400 * 10**6))
    destination = replace(destination, set_at_us=reset_at_us + 1)
    payee = rules.Payee(replace(ANN, mail_reset_at_us=reset_at_us), destination, [owed] * is_leaver)
    payout = rules.address(run, replace(CLAIM, replaces="owed" * is_leaver), payee)
    assert rules.find_obstacle(run, payout, payee, ()) is reason


@pytest.mark.parametrize(("reset_at_us", "iban"), [(49, "DE1"), (50, ""), (51, "")])
def test_a_reset_by_mail_voids_the_iban_that_a_thief_may_have_entered_before(reset_at_us, iban):
    payee = rules.Payee(replace(ANN, mail_reset_at_us=reset_at_us), OWN, [])
    assert rules.address(MEMBERS, CLAIM, payee).iban == iban


def test_a_large_amount_comes_first_and_a_full_run_leaves_out_the_newest_request():
    amounts = {"ann": 10, "ben": 100, "zoe": 101, "cat": 10}
    plan = rules.finish_plan([replace(CLAIM, user=user, amount_minor=minor) for user, minor in amounts.items()], 3)
    assert [(it.user, it.notes, it.left_out) for it in plan] == [
        ("zoe", Note.LARGE_AMOUNT, 0),
        ("ann", 0, 0),
        ("ben", 0, 0),
        ("cat", 0, LeftOut.RUN_FULL),
    ]


def test_activating_a_login_is_not_a_change_but_resetting_it_is():
    invited = replace(ANN, password_digest="", activation=object())
    assert not rules.has_replaced_login([invited, ANN])
    assert rules.has_replaced_login([invited, ANN, replace(ANN, password_digest="another")])


def test_a_payout_is_found_from_its_payment_ids_and_from_a_wrapped_reference():
    payout_id = new_payout_id(uuid4().bytes)
    withdrawal, deposit = (first_payment_id(payout_id, kind) for kind in (Kind.WITHDRAWAL, Kind.DEPOSIT))
    assert (payout_id_of(withdrawal), payout_id_of(deposit)) == (payout_id, "")
    assert not payout_id_of(uuid4().bytes[:12] + withdrawal[12:])
    reference = records.end_to_end_id(payout_id)
    assert records.find_payout_id(f"Return of {reference[:20]} {reference[20:].lower()}, AC04") == payout_id
