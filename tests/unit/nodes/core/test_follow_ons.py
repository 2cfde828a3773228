"""Refunds and authorizations, through the gateway's and the banks' real batches."""

from uuid import uuid4

import pytest
from msgspec.structs import replace

from interbank.blocking import run_without_loop
from nodes.core.coordinator import Decided, Request
from nodes.core.follow_ons import capture_of, expiry_of, refund_of, void_of
from nodes.core.idempotency import IdempotencyConflict
from nodes.core.limits import UserLimits
from nodes.core.models import Consent, Kind, Prepare, Reason, Transaction
from nodes.gateway.batch import Begin, Now, Voted, process_batch
from tests.support.in_process_cluster import InProcessCluster

DEADLINE_US = 50_000_000
COMMITTED = Reason.NONE


class Cluster(InProcessCluster):
    """Alice at ICICI pays bob at HDFC. Time stands still unless a test moves it."""

    def submit(self, *payments: Transaction) -> list:
        """Request the payments in one batch, let all messages arrive, and return the answers in order."""
        requests = [Request(each, None, Consent("", 0, self.now_us)) for each in payments]
        events, answers = [Begin(requests)], {}
        while events:
            results = []
            run_without_loop(process_batch(self.gateway, events, Now(0, self.now_us), results.append))
            effects = results[0].effects
            answers |= {id(request): answer for request, answer in effects.answers[None]}
            events = [
                Voted(bank, self.send(bank, effects.prepares[bank], effects.decision_messages[bank]), [], 0)
                for bank in {*effects.prepares, *effects.decision_messages}
            ]
        return [answers[id(request)] for request in requests]

    def reasons(self, *payments: Transaction) -> list[Reason]:
        return [answer.decision.reason for answer in self.submit(*payments)]

    def paid(self, amount_minor: int = 100, **terms) -> Transaction:
        payment = Transaction(new_id(), "alice", "ICICI", "bob", "HDFC", amount_minor, "INR", "", **terms)
        assert self.reasons(payment) == [COMMITTED]
        return payment

    def authorized(self, amount_minor: int = 100) -> Transaction:
        return self.paid(amount_minor, kind=Kind.AUTHORIZATION, expires_at_us=DEADLINE_US)

    def money(self) -> tuple[int, int, int]:
        """Return alice's balance and reservation, and bob's balance."""
        [alice] = run_without_loop(self.banks["ICICI"].store.load_accounts(["alice"]))
        [bob] = run_without_loop(self.banks["HDFC"].store.load_accounts(["bob"]))
        assert not alice.held + bob.held
        return alice.posted, alice.reserved, bob.posted

    def bank_reason(self, bank: str, payment: Transaction) -> Reason:
        """Return how a bank votes if a faulty gateway asks it."""
        prepare = Prepare(payment, self.gateway.coordinator.epoch, Consent("", 0, self.now_us))
        [vote] = self.send(bank, [prepare], [])
        return vote.reason


def new_id() -> bytes:
    return uuid4().bytes


@pytest.fixture
def cluster(tmp_path):
    cluster = Cluster(tmp_path)
    yield cluster
    cluster.stop()
    assert not cluster.audit().findings_and_warnings


def test_of_two_simultaneous_refunds_of_60_on_a_payment_of_100_one_commits(cluster):
    payment = cluster.paid()
    refunds = [refund_of(payment, new_id(), amount) for amount in (60, 60, 40, 1)]
    assert cluster.reasons(*refunds) == [
        COMMITTED,
        Reason.EXCEEDS_REFUNDABLE,
        COMMITTED,
        Reason.EXCEEDS_REFUNDABLE,
    ]
    assert cluster.money() == (1000, 0, 1000)


def test_a_refund_that_only_another_in_flight_prevents_waits_for_its_outcome(cluster):
    payment = cluster.paid()
    assert cluster.reasons(Transaction(new_id(), "bob", "HDFC", "bob", "SBI", 1040, "INR", "")) == [COMMITTED]
    refunds = refund_of(payment, new_id(), 70), refund_of(payment, new_id(), 60)
    assert cluster.reasons(*refunds) == [Reason.INSUFFICIENT_FUNDS, COMMITTED]


def test_the_remainder_is_determined_once_and_a_retry_means_the_same_amount(cluster):
    payment = cluster.paid()
    part, rest = refund_of(payment, new_id(), 30), refund_of(payment, new_id(), None)
    _, first, joined = cluster.submit(part, rest, rest)
    assert (first.decision.transaction.amount_minor, joined) == (70, first)
    assert cluster.submit(rest) == [Decided(first.decision, replayed=True)]
    assert cluster.submit(refund_of(payment, part.payment_id, None)) == [IdempotencyConflict("amount_minor")]
    assert cluster.reasons(refund_of(payment, new_id(), None)) == [Reason.EXCEEDS_REFUNDABLE]


def test_only_a_payment_or_a_capture_can_be_refunded_and_only_an_authorization_captured(cluster):
    payment, authorization = cluster.paid(), cluster.authorized()
    refund = refund_of(payment, new_id(), 10)
    assert cluster.reasons(refund) == [COMMITTED]
    assert (
        cluster.reasons(*(refund_of(each, new_id(), 1) for each in (refund, authorization)))
        == [Reason.NOT_REFUNDABLE] * 2
    )
    assert cluster.reasons(capture_of(payment, new_id(), None)) == [Reason.NOT_AN_AUTHORIZATION]


def test_the_refunds_of_a_capture_are_capped_by_the_captured_amount_not_the_authorized_one(cluster):
    capture = capture_of(cluster.authorized(), new_id(), 40)
    assert cluster.money() == (1000, 100, 1000)
    assert cluster.reasons(capture) == [COMMITTED]
    assert cluster.money() == (960, 0, 1040)
    refunds = refund_of(capture, new_id(), 41), refund_of(capture, new_id(), 40)
    assert cluster.reasons(*refunds) == [Reason.EXCEEDS_REFUNDABLE, COMMITTED]


def test_a_capture_above_the_authorization_is_declined_and_leaves_it_open(cluster):
    authorization = cluster.authorized()
    captures = capture_of(authorization, new_id(), 101), capture_of(authorization, new_id(), None)
    assert cluster.reasons(*captures) == [Reason.EXCEEDS_AUTHORIZED, COMMITTED]


def test_reserved_money_can_be_captured_but_not_spent(cluster):
    authorization = cluster.authorized(1000)
    assert cluster.reasons(Transaction(new_id(), "alice", "ICICI", "bob", "HDFC", 1, "INR", "")) == [
        Reason.INSUFFICIENT_FUNDS
    ]
    assert cluster.reasons(capture_of(authorization, new_id(), None)) == [COMMITTED]
    assert cluster.money() == (0, 0, 2000)


@pytest.mark.parametrize(
    ("order", "second", "money"),
    [(1, Reason.ALREADY_CAPTURED, (900, 0, 1100)), (-1, Reason.ALREADY_VOIDED, (1000, 0, 1000))],
)
def test_a_capture_that_races_its_void_ends_one_way(cluster, order, second, money):
    authorization = cluster.authorized()
    endings = [capture_of(authorization, new_id(), None), void_of(authorization, new_id(), "bob")][::order]
    assert cluster.reasons(*endings) == [COMMITTED, second]
    assert cluster.money() == money


def test_from_its_deadline_on_an_authorization_can_only_expire(cluster):
    authorization = cluster.authorized()
    cluster.now_us = DEADLINE_US - 1
    assert cluster.reasons(expiry_of(authorization, 0)) == [Reason.NOT_AUTHORIZED]
    cluster.now_us = DEADLINE_US
    late = capture_of(authorization, new_id(), None), void_of(authorization, new_id(), "bob")
    assert cluster.reasons(*late, expiry_of(authorization, DEADLINE_US)) == [
        *[Reason.AUTHORIZATION_EXPIRED] * 2,
        COMMITTED,
    ]
    assert cluster.money() == (1000, 0, 1000)


def test_the_key_of_a_capture_is_the_payees_so_the_payer_cannot_take_it(cluster):
    authorization = cluster.authorized()
    assert cluster.reasons(capture_of(authorization, authorization.payment_id, None)) == [COMMITTED]


def test_an_authorization_counts_towards_limits_once_and_its_released_part_no_longer(cluster):
    limiter = cluster.gateway.coordinator.limiter
    limiter.users, limiter.caps = {"alice": UserLimits(per_day_minor=100)}, {"ICICI": 100}
    authorization = cluster.authorized()
    assert (limiter.used_today_minor("alice"), limiter.net_debit_minor("ICICI")) == (100, 100)
    assert cluster.reasons(capture_of(authorization, new_id(), 40)) == [COMMITTED]
    assert (limiter.used_today_minor("alice"), limiter.net_debit_minor("ICICI")) == (40, 40)


@pytest.mark.parametrize("bank", ["HDFC", "ICICI"])
def test_a_bank_checks_follow_ons_against_its_own_journal(cluster, bank):
    payment, captured, still_open = cluster.paid(), cluster.authorized(), cluster.authorized()
    assert cluster.reasons(refund_of(payment, new_id(), 60), capture_of(captured, new_id(), 1)) == [COMMITTED] * 2
    diverted = replace(capture_of(still_open, new_id(), None), payee="alice", payer="bob")
    cases = [
        (refund_of(payment, new_id(), 41), Reason.EXCEEDS_REFUNDABLE),
        (refund_of(replace(payment, payment_id=new_id()), new_id(), 1), Reason.NOT_AUTHORIZED),
        (void_of(captured, new_id(), "bob"), Reason.ALREADY_CAPTURED),
        (capture_of(still_open, new_id(), 101), Reason.EXCEEDS_AUTHORIZED),
        (diverted, Reason.NOT_AUTHORIZED),
        (expiry_of(still_open, 0), Reason.NOT_AUTHORIZED),
        (capture_of(still_open, new_id(), 5), COMMITTED),
        (void_of(still_open, new_id(), "bob"), Reason.ABORTED_BY_BANK),
    ]
    assert [cluster.bank_reason(bank, each) for each, _ in cases] == [reason for _, reason in cases]
