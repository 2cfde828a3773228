"""A net debit cap bounds what a bank can come to owe, and a daily limit follows a clock that is corrected."""

from zoneinfo import ZoneInfo

import pytest
from msgspec.structs import replace

from interbank.blocking import run_without_loop
from interbank.v1.operator_pb2 import GetStatusResponse
from nodes.core.coordinator import Request
from nodes.core.follow_ons import capture_of, refund_of
from nodes.core.limits import UserLimits
from nodes.core.models import Consent, Reason
from nodes.core.roles import Role
from nodes.core.users.banks import Bank
from nodes.core.users.registry import User
from nodes.gateway.batch import Begin, Voted, begin_epoch
from nodes.gateway.registry.limits import ConfiguredLimits
from tests.support.every_kind import authorization, close, new_id, payment, settle
from tests.support.in_process_cluster import BANKS, InProcessCluster
from tests.support.statuses import warning_codes

CAP = 100


@pytest.fixture
def cluster(tmp_path):
    cluster = InProcessCluster(tmp_path)
    cluster.gateway.coordinator.limiter.caps = {"ICICI": CAP}
    yield cluster
    cluster.stop()


def restart(cluster):
    cluster.gateway = run_without_loop(begin_epoch(cluster.gateway.store, timeout_ms=1000))
    cluster.gateway.coordinator.limiter.caps = {"ICICI": CAP}
    cluster.gateway.coordinator.connected = dict.fromkeys(BANKS, True)


def receive(cluster, amount_minor):
    incoming = replace(payment(amount_minor), payer_bank="SBI", payee_bank="ICICI")
    assert cluster.submit(incoming).decision.is_committed
    return incoming


def assert_room(cluster, room_minor, make=payment):
    """Require that ICICI can send exactly that much, and send it."""
    assert cluster.submit(make(room_minor + 1)).decision.reason is Reason.BANK_LIMIT_EXCEEDED
    sent = make(room_minor)
    assert cluster.submit(sent).decision.is_committed
    return sent


def used(cluster):
    return cluster.gateway.coordinator.limiter.net_debit_minor("ICICI")


def test_the_open_windows_credit_covers_payments_to_any_bank(cluster):
    receive(cluster, 500)
    assert_room(cluster, 600)


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("kind", ["payment", "authorization", "refund"])
def test_a_closed_windows_credit_covers_nothing(cluster, kind, restarts):
    incoming, window = receive(cluster, 500), close(cluster)
    if restarts:
        restart(cluster)
    makers = {"payment": payment, "authorization": authorization}
    assert_room(cluster, CAP, makers.get(kind, lambda minor: refund_of(incoming, new_id(), minor)))
    settle(cluster, window)
    assert used(cluster) == CAP


def test_the_credit_of_one_closed_window_does_not_offset_the_debit_of_another(cluster):
    cluster.pay(30)
    windows = [close(cluster)]
    receive(cluster, 500)
    windows.append(close(cluster))
    assert_room(cluster, 70)
    for window, left_minor in zip([*windows, close(cluster)], (70, 70, 0), strict=True):
        settle(cluster, window)
        assert used(cluster) == left_minor


def test_an_authorization_that_is_captured_after_a_settlement_stays_within_the_cap(cluster):
    receive(cluster, 500)
    authorized = assert_room(cluster, CAP, authorization)
    settle(cluster, close(cluster))
    assert cluster.submit(capture_of(authorized, new_id(), None)).decision.is_committed
    assert used(cluster) == CAP


@pytest.mark.parametrize(("amount_minor", "reason"), [(CAP, Reason.NONE), (CAP + 1, Reason.BANK_LIMIT_EXCEEDED)])
def test_a_payment_in_flight_loses_the_credit_of_a_window_that_closes(cluster, amount_minor, reason):
    receive(cluster, 500)
    started = cluster.process_batch([Begin([Request(payment(amount_minor), None, Consent("", 0, 1))])])
    close(cluster)
    votes = [Voted(bank, cluster.send(bank, each, []), [], 1) for bank, each in started.prepares.items()]
    effects = cluster.process_batch(votes)
    assert [each.reason for each in effects.decisions.values()] == [reason]
    assert effects.decision_messages.keys() == {"HDFC", "ICICI"}


@pytest.mark.parametrize(("debtor", "left_minor"), [("ICICI", 0), ("SBI", 60)])
def test_of_a_partly_settled_window_the_remaining_debit_counts_also_after_a_restart(cluster, debtor, left_minor):
    receive(cluster, 500)
    cluster.pay(60)
    [debt] = [each for each in close(cluster).debts() if each.debtor == debtor]
    cluster.submit(debt.settlement(new_id(), "eve", "RTGS"))
    assert used(cluster) == left_minor
    restart(cluster)
    assert_room(cluster, CAP - left_minor)


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(
    "steps",
    [
        # The clock in hours, what alice pays then, and her use of the daily limit afterwards.
        pytest.param([(730, 5, 5), (10, 0, 5), (23, 0, 5), (24, 0, 0)], id="started 30 days ahead"),
        pytest.param([(9, 1, 1), (730, 5, 5), (10, 0, 6), (24, 2, 2), (730, 0, 0)], id="jumped 30 days ahead"),
        pytest.param([(9, 1, 1), (33, 5, 5), (10, 0, 6), (24, 0, 0)], id="jumped one day ahead"),
        pytest.param([(9, 1, 1), (730, 0, 0), (10, 0, 1)], id="jumped without a payment"),
        pytest.param([(9, 1, 1), (-700, 5, 6), (10, 0, 6), (24, 0, 0)], id="jumped 30 days back"),
        pytest.param([(22, 1, 1), (24, 5, 5), (23, 2, 7), (24, 0, 7), (48, 0, 0)], id="back over midnight"),
    ],
)
def test_a_corrected_clock_resets_daily_limits_the_next_day_and_not_before(cluster, steps, restarts):
    for hours, amount_minor, expected_minor in steps:
        cluster.now_us = (2400 + hours) * 3600 * 10**6
        if restarts:
            restart(cluster)
        cluster.pay(amount_minor) if amount_minor else cluster.process_batch([])
        assert (hours, cluster.gateway.coordinator.limiter.used_today_minor("alice")) == (hours, expected_minor)


@pytest.mark.slow
def test_the_status_ranks_users_and_warns_of_banks_by_the_share_of_their_limit(cluster):
    limits = ConfiguredLimits(cluster.gateway.coordinator.limiter, "INR")
    limits.use_banks({name: Bank(name, net_debit_cap_minor=CAP) for name in BANKS})
    for name, bank, limit_minor, paid_minor in ("alice", "ICICI", 900, 80), ("bob", "SBI", 50, 40):
        limits.use_user(User(name, Role.CUSTOMER, "", "", limits=UserLimits(None, limit_minor)))
        cluster.pay(paid_minor, payer=name, payer_bank=bank)
    limits.describe(status := GetStatusResponse())
    assert [(row.name, row.used_minor, row.limit_minor) for row in status.gateway.daily_limits] == [
        ("bob", 40, 50),
        ("alice", 80, 900),
    ]
    assert (status.gateway.users_near_daily_limit, warning_codes(status)) == (1, ["cap_nearly_reached ICICI"])
    limits.use_banks({name: Bank(name) for name in BANKS})
    assert cluster.submit(payment(2 * CAP)).decision.is_committed


@pytest.mark.slow
def test_a_restart_counts_the_payments_of_the_local_day_from_every_page(cluster, monkeypatch):
    monkeypatch.setattr("nodes.gateway.batch.RECORDS_PAGE", 2)
    for hour, amount_minor in (14, 1), (16, 2), (17, 4):  # Midnight in Tokyo is at 15:00 UTC.
        cluster.now_us = hour * 3600 * 10**6
        cluster.pay(amount_minor)
    cluster.gateway = run_without_loop(begin_epoch(cluster.gateway.store, ZoneInfo("Asia/Tokyo"), timeout_ms=1000))
    cluster.gateway.coordinator.connected = dict.fromkeys(BANKS, True)
    for hour, used_minor in (38, 16), (39, 10), (62, 20), (63, 10):
        cluster.now_us = hour * 3600 * 10**6
        cluster.pay(10)
        assert cluster.gateway.coordinator.limiter.used_today_minor("alice") == used_minor


@pytest.mark.parametrize(
    ("own", "expected"),
    [
        (None, [False, True, False]),
        (UserLimits(per_payment_minor=30), [True, False, False]),
        (UserLimits(per_day_minor=40), [False, True, True]),
        (UserLimits(30, 70), [True, True, True]),
        (UserLimits(per_payment_minor=0), [False, False, False]),
    ],
)
def test_each_default_limit_applies_unless_the_user_has_their_own(cluster, own, expected):
    limits = ConfiguredLimits(cluster.gateway.coordinator.limiter, "INR", UserLimits(20, 35))
    limits.use_user(User("alice", Role.CUSTOMER, "", "", limits=UserLimits(1000, 1000)))
    limits.use_user(User("alice", Role.CUSTOMER, "", "", limits=own))
    assert [cluster.submit(payment(amount)).decision.is_committed for amount in (30, 20, 20)] == expected


def test_a_transfer_above_the_default_limit_occupies_no_room_under_a_cap(cluster):
    limiter = cluster.gateway.coordinator.limiter
    ConfiguredLimits(limiter, "INR", UserLimits(20)).use_user(User("alice", Role.CUSTOMER, "", ""))
    assert (limiter.admit(payment(CAP)), limiter.net_debit_minor("ICICI")) == (Reason.USER_LIMIT_EXCEEDED, 0)
