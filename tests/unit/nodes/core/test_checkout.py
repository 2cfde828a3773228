"""The rules of payment requests and mandates, at the gateway and again at the banks."""

from datetime import datetime

import pytest
from msgspec.structs import replace

from nodes.core import mandates
from nodes.core.consent import fingerprint
from nodes.core.coordinator import Request, Superseded
from nodes.core.follow_ons import capture_of, refund_of
from nodes.core.idempotency import IdempotencyConflict
from nodes.core.limits import UserLimits
from nodes.core.models import Consent, DecisionMessage, Kind, Period, Prepare, Reason
from nodes.core.payment_requests import cancellation_of, request_expiry_of
from nodes.core.validation import ProtocolError, validate_prepares
from nodes.gateway.batch import Begin, Disconnected, Voted
from nodes.wire.codec import prepares_from_proto, prepares_to_proto
from tests.support.checkout import TERMS, approval, charge, follow_on, grant, reason_of, request
from tests.support.every_kind import DEADLINE_US, new_id, order
from tests.support.in_process_cluster import InProcessCluster

DAY_US = 86_400_000_000
OK = Reason.NONE


@pytest.fixture
def cluster(tmp_path):
    cluster = InProcessCluster(tmp_path)
    yield cluster
    cluster.stop()


class Race:
    """Transactions that are in flight together, while the clock stands still."""

    def __init__(self, cluster):
        self.cluster, self.answers, self.unsent = cluster, {}, []

    def begin(self, *transactions):
        self._step([Begin([Request(each, None, Consent("", 0, self.cluster.now_us)) for each in transactions])])

    def finish(self, *transactions):
        """Deliver all messages, and return the reason of each of these transactions."""
        while self.unsent:
            effects = self.unsent.pop(0)
            banks = {*effects.prepares, *effects.decision_messages}
            votes = {
                bank: self.cluster.send(bank, effects.prepares[bank], effects.decision_messages[bank])
                for bank in banks
            }
            if voted := [Voted(bank, each, [], 1) for bank, each in votes.items() if each]:
                self._step(voted)
        return [reason_of(self.answers[each.key]) for each in transactions]

    def _step(self, events):
        self.cluster.now_us -= 10_000_000
        self.unsent.append(effects := self.cluster.process_batch(events))
        self.answers |= {asked.transaction.key: answer for asked, answer in effects.answers[None]}


def race(cluster, *transactions):
    (running := Race(cluster)).begin(*transactions)
    return running.finish(*transactions)


def reasons(cluster, *transactions):
    return [reason_of(cluster.submit(each)) for each in transactions]


def vote_of(cluster, bank, transaction, accepted_at_us=None, *, commit=False):
    """Ask a bank as a faulty gateway would, and return why it votes no."""
    consent = Consent("", 0, accepted_at_us or cluster.now_us)
    [vote] = cluster.send(bank, [Prepare(transaction, 1, consent)], [])
    if commit:
        cluster.send(bank, [], [DecisionMessage(*transaction.key, 1, commit=True)])
    return vote.reason


# -- requests -------------------------------------------------------------------


def test_a_request_and_its_cancellation_need_no_bank(cluster):
    cluster.process_batch([Disconnected(bank) for bank in cluster.banks])
    asked = request(10)
    effects = cluster.process_batch([Begin([Request(asked, None)])])
    assert (len(effects.decisions), effects.prepares, effects.decision_messages) == (1, {}, {})
    assert reasons(cluster, cancellation_of(asked, 1)) == [OK]


@pytest.mark.parametrize("asked", [request(10), request(10, is_manual_capture=True), request(0, TERMS)])
def test_a_request_is_not_paid_twice_from_two_tabs(cluster, asked):
    cluster.submit(asked)
    tabs = approval(asked), approval(asked, "SBI"), approval(asked, "ICICI", "bob")
    assert race(cluster, *tabs) == [OK, Reason.REQUEST_ALREADY_PAID, Reason.REQUEST_ALREADY_PAID]


def test_a_declined_approval_leaves_the_request_open_for_the_next(cluster):
    cluster.submit(asked := request(10))
    assert race(cluster, approval(asked, payer="nobody"), approval(asked)) == [Reason.PAYER_ACCOUNT_NOT_FOUND, OK]


@pytest.mark.parametrize(
    ("payer", "expected"),
    [("alice", [OK, Reason.REQUEST_ALREADY_PAID]), ("nobody", [Reason.PAYER_ACCOUNT_NOT_FOUND, OK])],
)
@pytest.mark.parametrize("end", [cancellation_of, request_expiry_of])
def test_a_request_is_not_paid_while_it_is_cancelled_or_expires(cluster, end, payer, expected):
    cluster.submit(asked := request(10, deadline_us=cluster.now_us + 20_000_001))
    attempt, ending, running = approval(asked, payer=payer), end(asked, 1), Race(cluster)
    running.begin(attempt)
    cluster.now_us += end is request_expiry_of
    running.begin(ending)
    assert running.answers == {}
    assert running.finish(attempt, ending) == expected


def test_an_ending_that_loses_leaves_no_record(cluster):
    cluster.submit(asked := request(10)), cluster.submit(approval(asked))
    sequence = cluster.gateway.coordinator.last_sequence
    assert cluster.submit(cancellation_of(asked, 1)) == Superseded(Reason.REQUEST_ALREADY_PAID)
    assert cluster.gateway.coordinator.last_sequence == sequence


def test_from_its_deadline_on_a_request_can_only_expire_and_not_before(cluster):
    cluster.submit(asked := request(10))
    assert (follow_on(cluster), reasons(cluster, request_expiry_of(asked, 1))) == ([], [Reason.NOT_AUTHORIZED])
    cluster.now_us = DEADLINE_US
    assert reasons(cluster, approval(asked), cancellation_of(asked, 1)) == [Reason.REQUEST_EXPIRED] * 2
    assert (follow_on(cluster), follow_on(cluster)) == ([Kind.REQUEST_EXPIRY], [])


@pytest.mark.parametrize(
    "change",
    [
        {"amount_minor": 9},
        {"payee_bank": "SBI"},
        {"payer": "bob"},
        {"mandate_terms": TERMS},
        {"reference": (bytes(16), "bob")},
    ],
    ids=str,
)
def test_an_approval_must_give_exactly_what_was_asked_for(cluster, change):
    cluster.submit(asked := request(10, payer="alice"))
    assert reasons(cluster, replace(approval(asked), **change), approval(asked)) == [Reason.NOT_AUTHORIZED, OK]


def test_with_manual_capture_the_approval_is_an_authorization(cluster):
    reserved = approval(asked := request(10, is_manual_capture=True))
    reserved = replace(reserved, expires_at_us=DEADLINE_US)
    assert reasons(cluster, asked, reserved) == [OK, OK]
    assert cluster.banks["ICICI"].participant.ledger.accounts["alice"].reserved == 10
    assert reasons(cluster, capture_of(reserved, new_id(), 7)) == [OK]


def test_a_retry_of_a_request_has_another_secret_and_deadline_but_nothing_else(cluster):
    cluster.submit(asked := request(10, TERMS))
    retry = replace(
        asked, expires_at_us=7, request_terms=replace(asked.request_terms, secret=b"t" * 16), key_text="a"
    )
    assert cluster.submit(retry).decision.transaction == asked
    changes = {"metadata": {"metadata": ""}, "description": {"memo": ""}, "mandate": {"mandate_terms": None}}
    changes["payer"] = {"request_terms": replace(retry.request_terms, payer="carol")}
    for field, change in changes.items():
        assert cluster.submit(replace(retry, **change)) == IdempotencyConflict(field)


@pytest.mark.parametrize("asked", [request(10), request(0, TERMS)])
def test_the_merchants_bank_declines_a_second_approval_by_itself(cluster, asked):
    first = approval(asked)
    assert [vote_of(cluster, "HDFC", each) for each in (first, approval(asked, "SBI"))] == [
        OK,
        Reason.ABORTED_BY_BANK,
    ]
    vote_of(cluster, "HDFC", first, commit=True)
    assert vote_of(cluster, "HDFC", approval(asked, "SBI")) is Reason.REQUEST_ALREADY_PAID


# -- mandates -------------------------------------------------------------------


def test_charges_in_flight_count_and_one_that_depends_on_them_waits(cluster):
    granted = grant(cluster, amount_minor=500)
    charges = [charge(cluster, granted, amount) for amount in (61, 60, 30, 20, 10)]
    over_one, over_all = Reason.MANDATE_CHARGE_LIMIT_EXCEEDED, Reason.MANDATE_PERIOD_LIMIT_EXCEEDED
    assert race(cluster, *charges) == [over_one, OK, OK, over_all, OK]


def test_a_declined_charge_uses_no_allowance_and_a_refund_restores_none(cluster):
    granted = grant(cluster)
    assert reason_of(cluster.submit(charge(cluster, granted, 60), unavailable="HDFC")) is Reason.BANK_UNAVAILABLE
    first = charge(cluster, granted, 60)
    assert reasons(cluster, first, refund_of(first, new_id(), None)) == [OK, OK]
    assert reasons(cluster, charge(cluster, granted, 41)) == [Reason.MANDATE_PERIOD_LIMIT_EXCEEDED]


def test_a_charge_that_races_the_end_of_a_period_counts_in_the_period_that_accepted_it(cluster):
    granted = grant(cluster, replace(TERMS, per_charge_minor=100))
    cluster.now_us = DAY_US - 1
    late, running = charge(cluster, granted, 100), Race(cluster)
    running.begin(late)
    cluster.now_us = DAY_US
    early, excess = charge(cluster, granted, 100), charge(cluster, granted, 1)
    running.begin(early, excess)
    assert running.finish(late, early, excess) == [OK, OK, Reason.MANDATE_PERIOD_LIMIT_EXCEEDED]
    assert cluster.submit(mandates.charge_of(granted, late.payment_id, 100, 5 * DAY_US)).replayed


@pytest.mark.parametrize(
    ("period", "now", "end"),
    [
        (Period.DAY, "2026-03-08T00:00:00-05:00", "2026-03-09T00:00:00-04:00"),
        (Period.WEEK, "2027-01-03T23:59:59-05:00", "2027-01-04T00:00:00-05:00"),
        (Period.WEEK, "2027-01-04T00:00:00-05:00", "2027-01-11T00:00:00-05:00"),
        (Period.MONTH, "2026-12-31T23:59:59-05:00", "2027-01-01T00:00:00-05:00"),
        (Period.MONTH, "2028-02-01T00:00:00-05:00", "2028-03-01T00:00:00-05:00"),
    ],
)
def test_periods_follow_the_calendar_of_the_mandates_time_zone(period, now, end):
    terms, mandate = replace(TERMS, period=period, time_zone="America/New_York"), (bytes(16), "alice")
    now_us, end_us = (int(datetime.fromisoformat(each).timestamp()) * 1_000_000 for each in (now, end))
    assert mandates.period_bounds_us(terms, now_us)[1] == end_us
    first, last, following = (
        mandates.allowance_key(mandate, terms, each) for each in (now_us, end_us - 1, end_us)
    )
    assert first == last != following


def test_a_mandate_that_has_ended_says_so_whatever_the_amount(cluster):
    granted = grant(cluster, replace(TERMS, ends_at_us=DEADLINE_US))
    cluster.now_us = DEADLINE_US
    assert reasons(cluster, *(charge(cluster, granted, each) for each in (1, 999))) == [Reason.MANDATE_EXPIRED] * 2


@pytest.mark.parametrize("user", ["alice", "bob"])
def test_a_charge_that_races_its_revocation_is_declined_with_a_reason_of_its_own(cluster, user):
    granted, other = grant(cluster), grant(cluster)
    started, waiting, later = (charge(cluster, granted, 60) for _ in range(3))
    unrelated, revocation, running = (
        charge(cluster, other, 1),
        mandates.revocation_of(granted, user, 1),
        Race(cluster),
    )
    running.begin(started, waiting, unrelated)
    running.begin(revocation, later)
    assert running.answers.keys() == {started.key, waiting.key, revocation.key, later.key}
    assert running.finish(revocation, unrelated, started, waiting, later) == [
        OK,
        OK,
        *[Reason.MANDATE_REVOKED] * 3,
    ]
    assert not any(bank.participant.ledger.holds for bank in cluster.banks.values())


def test_a_revocation_is_in_force_while_the_bank_is_down_and_reaches_it_afterwards(cluster):
    granted = grant(cluster)
    cluster.process_batch([Disconnected("ICICI")])
    revocations = [mandates.revocation_of(granted, user, 1) for user in ("alice", "bob")]
    assert (reasons(cluster, *revocations), follow_on(cluster)) == ([OK, Reason.MANDATE_REVOKED], [])
    assert reasons(cluster, charge(cluster, granted, 1)) == [Reason.MANDATE_REVOKED]
    cluster.gateway.coordinator.connect("ICICI", [], {})
    cluster.submit(replace(order(Kind.FREEZE, "alice"), payer_bank="ICICI", payee_bank="ICICI"))
    assert (follow_on(cluster), follow_on(cluster)) == ([Kind.TERMINATION], [])
    assert vote_of(cluster, "ICICI", charge(cluster, granted, 1)) is Reason.MANDATE_REVOKED


def test_the_payers_limits_freeze_and_status_and_the_banks_cap_apply_to_charges(cluster):
    granted, limiter = grant(cluster), cluster.gateway.coordinator.limiter
    limiter.users = {"alice": UserLimits(per_day_minor=15)}
    assert reasons(cluster, *(charge(cluster, granted, 10) for _ in range(2))) == [OK, Reason.USER_LIMIT_EXCEEDED]
    limiter.caps = {"ICICI": 12}
    assert reasons(cluster, charge(cluster, granted, 3)) == [Reason.BANK_LIMIT_EXCEEDED]
    cluster.submit(replace(order(Kind.FREEZE, "alice"), payer_bank="ICICI", payee_bank="ICICI"))
    assert reasons(cluster, charge(cluster, granted, 1)) == [Reason.ACCOUNT_FROZEN]
    limiter.disabled.add("alice")
    assert reasons(cluster, charge(cluster, granted, 1)) == [Reason.PAYER_DISABLED]


def test_the_payers_bank_enforces_a_mandate_against_a_faulty_gateway(cluster):
    granted = grant(cluster, replace(TERMS, ends_at_us=DEADLINE_US))
    plain = approval(asked := request(10))
    cluster.submit(asked), cluster.submit(plain)
    held = charge(cluster, granted, 60)
    tomorrows = mandates.charge_of(granted, new_id(), 1, cluster.now_us + DAY_US)
    cases = [
        (charge(cluster, granted, 61), Reason.MANDATE_CHARGE_LIMIT_EXCEEDED),
        (replace(charge(cluster, granted, 1), payee="eve", other_initiator="eve"), Reason.NOT_AUTHORIZED),
        (replace(charge(cluster, granted, 1), payer="bob"), Reason.NOT_AUTHORIZED),
        (replace(charge(cluster, granted, 1), mandate=plain.key), Reason.NOT_AUTHORIZED),
        (tomorrows, Reason.NOT_AUTHORIZED),
        (held, OK),
        (charge(cluster, granted, 41), Reason.ABORTED_BY_BANK),
    ]
    assert [vote_of(cluster, "ICICI", each) for each, _ in cases] == [reason for _, reason in cases]
    vote_of(cluster, "ICICI", held, commit=True)
    assert vote_of(cluster, "ICICI", charge(cluster, granted, 41)) is Reason.MANDATE_PERIOD_LIMIT_EXCEEDED
    assert vote_of(cluster, "ICICI", charge(cluster, granted, 1), DEADLINE_US) is Reason.MANDATE_EXPIRED


# -- between the gateway and a bank ---------------------------------------------

GRANT = approval(request(10, replace(TERMS, ends_at_us=1_500_001)))
CHARGE = mandates.charge_of(GRANT, new_id(), 1, 1)
REVOCATION = mandates.revocation_of(GRANT, "alice", 1)
TERMINATION = mandates.termination_of(REVOCATION, 1)


@pytest.mark.parametrize(
    "transaction", [approval(request(1)), approval(request(0, TERMS)), GRANT, CHARGE, TERMINATION]
)
def test_a_bank_receives_all_that_the_consent_covers(transaction):
    [received] = prepares_from_proto(prepares_to_proto([Prepare(transaction, 1)]), 1)
    validate_prepares("ICICI", [received])
    assert received.transaction == replace(transaction, memo="")


def test_the_consent_covers_the_terms_and_the_mandate():
    changed = (
        replace(GRANT, mandate_terms=TERMS),
        replace(GRANT, mandate_terms=None),
        replace(CHARGE, mandate=CHARGE.key),
    )
    assert len({fingerprint(each) for each in (GRANT, CHARGE, *changed)}) == 5


@pytest.mark.parametrize(
    "transaction",
    [
        REVOCATION,
        replace(GRANT, reference=None),
        replace(GRANT, kind=Kind.MANDATE),
        replace(GRANT, kind=Kind.MANDATE, amount_minor=0, mandate_terms=None),
        replace(GRANT, mandate_terms=replace(TERMS, per_charge_minor=101)),
        replace(GRANT, mandate_terms=replace(TERMS, time_zone="Nowhere")),
        replace(CHARGE, mandate=None),
        replace(CHARGE, mandate_terms=TERMS),
        replace(TERMINATION, reference=CHARGE.reference),
    ],
)
def test_a_bank_rejects_a_prepare_without_the_fields_of_its_kind(transaction):
    with pytest.raises(ProtocolError):
        validate_prepares("ICICI", [Prepare(transaction, 1)])
