"""The cluster of the pytest fixture. The examples of docs/how-to/testing.md test the rest of it."""

import json

import pytest

from interbank import (
    AsyncClient,
    ClientClosed,
    ClientError,
    InvalidArgument,
    MandateTerms,
    PaymentOrder,
    Unavailable,
)
from interbank.testing import Cluster, ClusterError
from tests.support.running_cluster import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.cluster]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("fixture"), ROOT / "cluster") as cluster:
        config = cluster.folder / "cluster.yaml"
        config.write_text(config.read_text().replace("  ICICI:\n", "  ICICI:\n    ceiling: 250000\n"))
        cluster.up()
        yield cluster


def test_the_faults_of_the_fixture_last_as_long_as_their_block(cluster):
    with cluster.pause("SBI"), cluster.delay("HDFC->gateway", 0.25):
        active = json.loads(cluster.run("chaos", "ls", "-o", "json").stdout)
    assert (active["paused"], [fault["delay_s"] for fault in active["faults"]]) == (["SBI"], [0.25])
    assert json.loads(cluster.run("chaos", "ls", "-o", "json").stdout) == {"faults": [], "paused": []}
    with pytest.raises(ClusterError, match="no connection AXIS->gateway"), cluster.cut("AXIS->gateway"):
        pass


def test_the_chosen_customer_approves_a_new_merchants_request_once_even_after_a_kill(cluster):
    cluster.set_merchant("alice", "Gym", "https://a.example", "https://b.example")
    gym, terms = cluster.client("alice"), MandateTerms(per_charge_minor=1, per_period_minor=1, period="day")
    link = gym.create_payment_request("alice@HDFC", "1", "INR", mandate=terms, return_url="https://b.example/").url
    assert cluster.checkout(link).merchant_name == "Gym"
    cluster.kill("gateway")
    paid = cluster.approve(link, "charlie@ICICI")
    assert (paid.moved_minor, paid.payer_account, bool(paid.mandate_id)) == (100, "charlie@ICICI", True)
    assert cluster.approve(link, "charlie@ICICI").outcome == "declined"


def test_a_request_is_declined_for_the_chosen_reasons_and_then_paid_despite_a_fault(cluster):
    link = cluster.client("shop").create_payment_request("shop@HDFC", "1", "INR").url
    assert cluster.decline(link, "account_closed").reason == "account_closed"
    customer = cluster.customer(decline="insufficient_funds")
    assert cluster.approve(link, customer.account).reason == "insufficient_funds"
    cluster.decline_customer(customer.user, "account_frozen")
    assert cluster.approve(link, customer.account).reason == "account_frozen"
    with cluster.payment_fault("response-lost") as key:
        paid = cluster.approve(link, idempotency_key=key)
    assert (paid.moved_minor, paid.payer_account, paid.replayed) == (100, "alice@ICICI", True)


def test_a_payment_fault_hits_an_http_request_with_the_callers_own_key(cluster):
    with cluster.payment_fault("response-lost", "order-7"), pytest.raises(Unavailable):
        cluster.request("POST", "/v1/payment_requests", {"amount_minor": "1"}, idempotency_key="order-7")
    assert cluster.request("GET", "/v1/payment_requests/order-7")["status"] == "open"


def test_a_payment_fault_for_a_user_hits_a_key_that_the_test_does_not_know(cluster):
    with cluster.payment_fault("response-lost", user="shop"), pytest.raises(Unavailable):
        cluster.request("POST", "/v1/payment_requests", {"amount_minor": "1"}, idempotency_key="not ordered")


def test_a_payment_fault_that_is_unknown_or_does_not_fire_fails_the_test_but_hides_no_error(cluster):
    with pytest.raises(InvalidArgument, match="response-lost"), cluster.payment_fault("flood"):
        pass
    with pytest.raises(KeyError), cluster.payment_fault("response-lost", "unused"):
        raise KeyError
    with pytest.raises(ClusterError), cluster.payment_fault("response-lost", "unused"):
        pass


def test_a_balance_above_the_ceiling_is_refused(cluster):
    with pytest.raises(ClientError, match="ceiling of ICICI"):
        cluster.customer(25_000_000)


def test_a_link_is_approved_without_the_default_payer(cluster):
    cluster.run("user", "disable", "test-payer")
    link = cluster.client("shop").create_payment_request("shop@HDFC", "1", "INR").url
    assert cluster.approve(link).moved_minor == 100


def test_a_reset_closes_the_clients_and_ends_the_faults_of_the_previous_test(cluster):
    earlier = cluster.client()
    cluster.run("chaos", "pause", "SBI", "--hold")
    cluster.reset()
    assert not json.loads(cluster.run("chaos", "ls", "-o", "json").stdout)["paused"]
    with pytest.raises(ClientClosed):
        earlier.balances()


async def test_an_asyncio_client_changes_its_password_and_then_pays_with_a_key(cluster):
    order, password = PaymentOrder.create("bob@ICICI", "alice@ICICI", "1", "INR"), "violet ladder tuesday"
    async with AsyncClient(cluster.address, cluster.certs, "shell") as client:
        await client.login("bob", "bob123")
        await client.change_password("bob123", password)
        new = await client.create_api_key("till", ["read", "pay"], password=password, daily_limit_minor=500)
        await client.use_api_key(new.secret)
        assert (client.api_key_id, await client.has_outcome(order)) == (new.key.id, False)
        await client.send(order)
        assert (await client.daily_limit_left_minor(), await client.has_outcome(order)) == (400, True)
        exported = [part async for part in client.export_statements("2020-01-01", "2999-12-31", bank="ICICI")]
        assert order.payment_id.encode() in b"".join(exported)
