"""The periods of mandates: their arithmetic, their start, and banks that do not know them."""

from datetime import date
from itertools import pairwise

import pytest
from msgspec import json
from msgspec.structs import replace

from nodes.audit import follow_ons as audit
from nodes.core import mandates
from nodes.core.consent import fingerprint
from nodes.core.idempotency import IdempotencyConflict
from nodes.core.models import Consent, Kind, MandateTerms, Period, Prepare, Reason, Transaction
from nodes.core.payment_requests import approval_of, request_paid_by
from nodes.core.users.passkeys import digest_transaction
from nodes.core.validation import ProtocolError, validate_prepares
from nodes.wire.codec import prepares_from_proto, prepares_to_proto
from tests.support.checkout import TERMS, approval, charge, grant, reason_of, request, time_us
from tests.support.every_kind import new_id
from tests.support.in_process_cluster import InProcessCluster
from tests.support.recovery import rebuild_gateway

OK, OVER = Reason.NONE, Reason.MANDATE_PERIOD_LIMIT_EXCEEDED
ALICE, MANDATE = ("alice", "ICICI"), (bytes(16), "alice")
MONTHLY = MandateTerms(60, 60, Period.ANCHORED_MONTH, "Asia/Kolkata")
NEW_PERIODS = [period for period in Period if period not in (Period.DAY, Period.WEEK, Period.MONTH)]


@pytest.fixture
def cluster(tmp_path):
    cluster = InProcessCluster(tmp_path)
    yield cluster
    cluster.stop()


def charge_at(cluster, granted, time):
    cluster.now_us = time_us(time)
    return reason_of(cluster.submit(charge(cluster, granted, 60)))


def vote_of(cluster, transaction, accepted_at_us):
    """Ask the payer's bank as a faulty gateway would, and return why it votes no."""
    [vote] = cluster.send("ICICI", [Prepare(transaction, 1, Consent("", 0, accepted_at_us))], [])
    return vote.reason


# -- arithmetic -----------------------------------------------------------------


@pytest.mark.parametrize(
    ("period", "first_days"),
    [
        (Period.QUARTER, "2027-10-01 2028-01-01 2028-04-01 2028-07-01 2028-10-01"),
        (Period.YEAR, "2027-01-01 2028-01-01 2029-01-01"),
        (Period.ANCHORED_WEEK, "2026-12-31 2027-01-07 2027-01-14"),
        (Period.ANCHORED_MONTH, "2027-01-31 2027-02-28 2027-03-31 2027-04-30 2027-05-31"),
        (Period.ANCHORED_MONTH, "2027-12-30 2028-01-30 2028-02-29 2028-03-30"),
        (Period.ANCHORED_QUARTER, "2027-08-31 2027-11-30 2028-02-29 2028-05-31"),
        (Period.ANCHORED_YEAR, "2028-02-29 2029-02-28 2030-02-28 2031-02-28 2032-02-29 2033-02-28"),
    ],
)
def test_periods_are_clamped_to_short_months_without_drifting(period, first_days):
    midnights_us = [time_us(f"{day}T00:00+05:30") for day in first_days.split()]
    terms = mandates.started_at(replace(MONTHLY, period=period), midnights_us[0] + 3_600_000_000)
    for start_us, end_us in pairwise(midnights_us):
        assert {mandates.period_bounds_us(terms, at_us) for at_us in (start_us, end_us - 1)} == {
            (start_us, end_us)
        }


@pytest.mark.parametrize(
    ("zone", "start", "end"),
    [
        ("Europe/Berlin", "2027-03-25T23:30+01:00", "2027-04-01T00:00+02:00"),
        ("Europe/Berlin", "2027-10-28T00:30+02:00", "2027-11-04T00:00+01:00"),
        ("America/Havana", "2024-03-03T12:00-05:00", "2024-03-10T01:00-04:00"),  # That day has no midnight,
        ("America/Havana", "2024-10-27T12:00-04:00", "2024-11-03T00:00-04:00"),  # and that day has two.
    ],
)
def test_an_anchored_period_ends_when_a_local_day_begins_whatever_daylight_saving_does(zone, start, end):
    terms = MandateTerms(1, 1, Period.ANCHORED_WEEK, zone, starts_at_us=time_us(start))
    _, end_us = mandates.period_bounds_us(terms, time_us(start))
    first, last, following = (
        mandates.allowance_key(MANDATE, terms, at_us) for at_us in (time_us(start), end_us - 1, end_us)
    )
    assert end_us == time_us(end)
    assert first == last != following


@pytest.mark.parametrize("period", list(Period))
def test_the_audit_and_the_nodes_agree_on_where_periods_begin(period):
    for start in date(2027, 1, 31), date(2028, 2, 29):
        terms = mandates.started_at(replace(MONTHLY, period=period), time_us(f"{start}T00:00+05:30"))
        at_us = time_us(f"{start}T12:00Z")
        for _ in range(14):
            start_us, at_us = mandates.period_bounds_us(terms, at_us)
            for edge_us in start_us - 1, start_us:
                expected = mandates.allowance_key(MANDATE, terms, edge_us)
                assert audit._allowance_key(MANDATE, terms, edge_us) == expected


@pytest.mark.parametrize("period", list(Period))
def test_the_latest_time_that_a_bank_accepts_has_a_period(period):
    last_us = mandates.ENDS_AT_MAX_US - 1
    assert mandates.allowance_key(MANDATE, mandates.started_at(replace(MONTHLY, period=period), last_us), last_us)


# -- charges --------------------------------------------------------------------


def test_a_charge_that_is_a_day_late_does_not_cause_the_next_to_be_declined(cluster):
    cluster.now_us = time_us("2027-01-31T15:00+05:30")
    granted = grant(cluster, MONTHLY)
    expected = {"02-01": OK, "02-27": OVER, "02-28": OK, "03-30": OVER, "04-01": OK, "04-30": OK, "05-01": OVER}
    assert {day: charge_at(cluster, granted, f"2027-{day}T02:00+05:30") for day in expected} == expected


def test_the_first_payment_does_not_count_in_the_first_period(cluster):
    granted = grant(cluster, MONTHLY, amount_minor=60)
    assert [reason_of(cluster.submit(charge(cluster, granted, 60))) for _ in range(2)] == [OK, OVER]


def test_a_clock_that_is_set_back_before_the_start_opens_no_further_allowance(cluster):
    cluster.now_us = time_us("2027-01-31T00:00+05:30")
    granted = grant(cluster, MONTHLY)
    times = "2027-01-31T00:01+05:30", "2027-01-30T23:59+05:30"
    assert [charge_at(cluster, granted, time) for time in times] == [OK, OVER]


def test_the_payers_bank_enforces_an_anchored_period_against_a_faulty_gateway(cluster):
    cluster.now_us = time_us("2027-01-31T15:00+05:30")
    granted = grant(cluster, MONTHLY)
    assert charge_at(cluster, granted, "2027-01-31T16:00+05:30") is OK
    early_us, due_us = time_us("2027-02-27T23:59+05:30"), time_us("2027-02-28T00:00+05:30")
    votes = [
        vote_of(cluster, mandates.charge_of(granted, new_id(), 60, named_us), accepted_us)
        for named_us, accepted_us in [(early_us, early_us), (due_us, early_us), (due_us, due_us)]
    ]
    assert votes == [OVER, Reason.NOT_AUTHORIZED, OK]


def test_a_gateway_that_is_rebuilt_from_the_banks_keeps_the_start_and_the_allowance(tmp_path):
    cluster = InProcessCluster(tmp_path)
    cluster.now_us = time_us("2027-01-31T15:00+05:30")
    granted = grant(cluster, MONTHLY)
    assert charge_at(cluster, granted, "2027-01-31T16:00+05:30") is OK
    cluster.stop()
    cluster.paths["gateway"].unlink()
    rebuild_gateway(cluster.paths)
    cluster = InProcessCluster(tmp_path)
    repeat = cluster.submit(approval_of(request_paid_by(granted, b""), granted.payment_id, ALICE, 1))
    recovered = repeat.decision.transaction
    assert recovered.mandate_terms == granted.mandate_terms
    assert [charge_at(cluster, recovered, f"2027-02-{day}T12:00Z") for day in (27, 28)] == [OVER, OK]
    cluster.stop()
    assert cluster.audit().findings == []


# -- the start ------------------------------------------------------------------


def test_a_bank_declines_a_grant_that_does_not_start_when_the_payer_approved_it(cluster):
    now_us, asked = cluster.now_us, request(0, MONTHLY)
    votes = [vote_of(cluster, approval(asked, now_us=start_us), now_us) for start_us in (now_us - 1, now_us)]
    assert votes == [Reason.NOT_AUTHORIZED, OK]


def test_an_approval_that_is_repeated_on_another_day_keeps_its_start(cluster):
    granted = grant(cluster, MONTHLY)
    later = replace(granted, mandate_terms=mandates.started_at(MONTHLY, 10**15))
    assert cluster.submit(later).decision.transaction == granted
    calendar = replace(granted, mandate_terms=replace(MONTHLY, period=Period.MONTH))
    assert cluster.submit(calendar) == IdempotencyConflict("mandate")


def test_a_passkey_signs_the_period_but_not_the_moment_of_the_approval():
    asked = request(0, MONTHLY)
    first, later = (approval_of(asked, bytes(16), ALICE, now_us) for now_us in (1, 2))
    calendar = replace(first, mandate_terms=replace(MONTHLY, period=Period.MONTH))
    assert digest_transaction(first) == digest_transaction(later) != digest_transaction(calendar)
    assert fingerprint(first) != fingerprint(later)


@pytest.mark.parametrize("period", NEW_PERIODS)
def test_a_bank_receives_the_period_and_the_start(period):
    granted = approval(request(0, replace(MONTHLY, period=period)), now_us=1_500_001)
    [received] = prepares_from_proto(prepares_to_proto([Prepare(granted, 1)]), 1)
    validate_prepares("ICICI", [received])
    assert received.transaction.mandate_terms == granted.mandate_terms


@pytest.mark.parametrize(
    "terms",
    [
        MONTHLY,
        replace(MONTHLY, starts_at_us=-1),
        replace(MONTHLY, starts_at_us=mandates.ENDS_AT_MAX_US),
        replace(TERMS, starts_at_us=1),
    ],
)
def test_a_bank_rejects_a_grant_whose_start_does_not_fit_its_period(terms):
    with pytest.raises(ProtocolError):
        validate_prepares("ICICI", [Prepare(replace(approval(request(0, TERMS)), mandate_terms=terms), 1)])


# -- older clients --------------------------------------------------------------


def test_a_calendar_mandate_keeps_its_encoding_its_digests_and_its_allowance():
    terms = MandateTerms(60, 100, Period.MONTH, "Asia/Kolkata")
    asked = Transaction(bytes(16), "bob", "HDFC", "bob", "HDFC", 0, "INR", "", Kind.REQUEST, mandate_terms=terms)
    granted = approval_of(asked, bytes(16), ALICE, 1)
    allowance, _ = mandates.allowance_key(granted.key, terms, time_us("2027-01-31T12:00Z"))
    assert json.encode(granted.mandate_terms) == (
        b'{"per_charge_minor":60,"per_period_minor":100,"period":3,"time_zone":"Asia/Kolkata"}'
    )
    assert (fingerprint(granted), digest_transaction(granted).hex()[:16], allowance.hex()[:16]) == (
        3058933787,
        "b7bd6e277e867fc5",
        "d7e602b699ebfdf7",
    )
