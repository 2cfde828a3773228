"""The limits of users and the net debit caps of banks, in a running cluster. Each test has its own payer."""

import json
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from interbank import PaymentOrder
from orchestrator.lab.harness.cluster import ClusterSpec, TempCluster
from tests.support.statuses import warning_codes
from tests.support.timing import PAYMENT_TIMEOUT_S, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.cluster, pytest.mark.timeout(180)]

USER_LIMIT, CAP = "user_limit_exceeded", "bank_limit_exceeded"
DAILY = ("racer", "survivor", "shopper", "reserver")
"""These may pay 60.00 at once and 100.00 a day."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    users = dict.fromkeys((*DAILY, "shop", "edited", "free"), "1,000.00")
    spec = ClusterSpec(["A", "B", "C"], users, payment_timeout=f"{PAYMENT_TIMEOUT_S}s")
    with TempCluster(spec, tmp_path_factory.mktemp("limits")) as cluster:
        for user in DAILY:
            set_limits(cluster, user, per_payment="60.00", per_day="100.00")
        cluster.up()
        yield cluster
        cluster.run("audit")


@pytest.fixture
def login(cluster):
    with ExitStack() as stack:
        yield lambda user: stack.enter_context(cluster.connect(user, retry=True))


def set_limits(cluster, user, **limits):
    path = cluster.folder.root / "users.json"
    users = [
        each | {"limits": limits} if each["name"] == user else each
        for each in json.loads(path.read_text())["users"]
    ]
    path.with_suffix(".new").write_text(json.dumps({"users": users}))
    path.with_suffix(".new").replace(path)


def set_cap(cluster, amount):
    """Change the cap of bank C, which only the tests of caps use, and return the result of `cluster up`."""
    text = re.sub(
        r"C: \{(net_debit_cap: \S+, )?", f"C: {{net_debit_cap: {amount}, ", cluster.folder.config.read_text()
    )
    cluster.folder.config.write_text(text)
    return cluster.run("up", check=False)


def status(cluster):
    return cluster.leader_status("gateway")


def pay(client, payer, amount, payee="shop@B", **options):
    """Return the reason for which a payment is declined; empty if it commits."""
    return client.pay(payer, payee, amount, "INR", **options).reason


def race(clients, payers, amount):
    """Let each client send 50 payments at once; return the reasons, as `pay` does."""

    def send(client, payer):
        requests = [PaymentOrder.create(payer, "shop@B", amount, "INR") for _ in range(50)]
        return [result.reason for result in client.pay_many(requests)]

    with ThreadPoolExecutor() as pool:
        return sorted(reason for reasons in pool.map(send, clients, payers) for reason in reasons)


def test_concurrent_payments_from_several_banks_never_exceed_the_daily_limit(cluster, login):
    assert race([login("racer"), login("racer")], ["racer@A", "racer@B"], "3") == [""] * 33 + [USER_LIMIT] * 67
    gateway = status(cluster).gateway
    assert [(each.used_minor, each.limit_minor) for each in gateway.daily_limits if each.name == "racer"] == [
        (9900, 10000)
    ]
    assert gateway.declined_by_user_limit >= 67
    assert gateway.users_near_daily_limit >= 1


def test_replays_declines_and_refunds_do_not_count(login):
    shopper = login("shopper")
    paid = shopper.pay("shopper@A", "shop@B", "60", "INR")
    assert pay(shopper, "shopper@A", "60", idempotency_key=paid.payment_id) == ""
    assert pay(shopper, "shopper@A", "40", "nobody@B") == "payee_account_not_found"
    assert login("shop").refund(paid.transaction_id).outcome == "committed"  # does not restore the limit either
    received = login("shop").pay("shop@B", "shopper@A", "500", "INR")
    assert shopper.refund(received.transaction_id).outcome == "committed"
    assert [pay(shopper, "shopper@A", amount) for amount in ("40.01", "40", "0.01")] == [
        USER_LIMIT,
        "",
        USER_LIMIT,
    ]


def test_an_authorization_counts_while_it_is_open_and_then_with_what_was_captured(login):
    reserver, shop = login("reserver"), login("shop")
    over, captured, voided = (
        reserver.authorize("reserver@A", "shop@B", each, "INR") for each in ("60.01", "60", "40")
    )
    assert (over.reason, pay(reserver, "reserver@A", "0.01")) == (USER_LIMIT, USER_LIMIT)
    assert shop.capture(captured.transaction_id, "50", "INR").outcome == "committed"
    assert shop.void(voided.transaction_id).outcome == "committed"
    assert [pay(reserver, "reserver@A", amount) for amount in ("50.01", "50")] == [USER_LIMIT, ""]


def test_the_use_of_the_day_survives_a_crash_of_the_gateway(cluster, login):
    survivor, epoch = login("survivor"), status(cluster).gateway.epoch
    assert pay(survivor, "survivor@A", "60") == ""
    assert survivor.authorize("survivor@A", "shop@B", "30", "INR").outcome == "committed"
    cluster.control("kill", "gateway")
    assert [pay(survivor, "survivor@A", amount) for amount in ("10.01", "10")] == [USER_LIMIT, ""]
    assert status(cluster).gateway.epoch > epoch
    cluster.restore_service()


def test_an_applied_limit_holds_at_once_and_an_invalid_one_changes_nothing(cluster, login):
    edited = login("edited")

    def save(**limits):
        set_limits(cluster, "edited", **limits)
        return cluster.run("apply", "--yes", check=False)

    assert save(per_payment=0).returncode == 0
    assert pay(edited, "edited@A", "0.01") == USER_LIMIT
    assert "limits.per_payment: 'plenty' is not an" in save(per_payment="plenty").stderr
    assert pay(edited, "edited@A", "0.01") == USER_LIMIT
    assert save().returncode == 0
    assert pay(edited, "edited@A", "0.01") == ""


def test_a_cap_bounds_concurrent_payments_and_lowering_it_stops_only_new_ones(cluster, login):
    def apply(amount, minor):
        assert "changed in cluster.yaml" not in set_cap(cluster, amount).stderr
        wait_until(
            lambda: [each.limit_minor for each in status(cluster).gateway.net_debit_caps] == [minor], "the cap"
        )

    free, shop, pid = login("free"), login("shop"), status(cluster).pid
    apply("100", 10000)
    authorization = free.authorize("free@C", "shop@B", "79.99", "INR")
    assert not status(cluster).warnings
    assert race([free, shop], ["free@C", "shop@C"], "1") == [""] * 20 + [CAP] * 80
    assert warning_codes(status(cluster)) == ["cap_nearly_reached C"]

    assert "banks.C.net_debit_cap: 'plenty' is not an amount" in set_cap(cluster, "plenty").stderr
    assert pay(free, "free@C", "1") == CAP

    apply("0", 0)
    assert (pay(free, "free@C", "0.01"), pay(free, "free@C", "500", "shop@C")) == (CAP, "")
    assert shop.capture(authorization.transaction_id).outcome == "committed"
    assert pay(shop, "shop@B", "100", "free@C") == ""
    assert [pay(free, "free@C", amount) for amount in ("0.02", "0.01")] == [CAP, ""]
    apply("1000", 100000)
    assert status(cluster).pid == pid
