"""The cluster of the pytest fixture. The examples of docs/how-to/testing.md test the rest of it."""

import json
from functools import partial

import pytest

from interbank import AsyncClient, ClientClosed, MandateTerms, PaymentOrder
from interbank.testing import Cluster, ClusterError
from orchestrator.config.paths import ClusterFolder
from orchestrator.lab.sandbox.lifecycle import approve_link
from tests.support.running_cluster import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.cluster]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("fixture"), ROOT / "cluster") as cluster:
        cluster.up()
        yield cluster


def test_the_faults_of_the_fixture_last_as_long_as_their_block(cluster):
    with cluster.pause("SBI"), cluster.delay("HDFC->gateway", 0.25):
        active = json.loads(cluster.run("chaos", "ls", "-o", "json").stdout)
    assert (active["paused"], [fault["delay_s"] for fault in active["faults"]]) == (["SBI"], [0.25])
    assert json.loads(cluster.run("chaos", "ls", "-o", "json").stdout) == {"faults": [], "paused": []}
    with pytest.raises(ClusterError, match="no connection AXIS->gateway"), cluster.cut("AXIS->gateway"):
        pass


def test_the_fixture_and_a_sandbox_approve_a_new_merchants_request_as_the_chosen_customer(cluster):
    cluster.set_merchant("alice", "Gym", "https://a.example", "https://b.example")
    (cluster.folder / ".disposable-sandbox").write_bytes(bytes(cluster.folder))
    gym, terms = cluster.client("alice"), MandateTerms(per_charge_minor=1, per_period_minor=1, period="day")
    for approve in (cluster.approve, partial(approve_link, ClusterFolder(cluster.folder))):
        for mandate in (None, terms):
            link = gym.create_payment_request(
                "alice@HDFC", "1", "INR", mandate=mandate, return_url="https://b.example/"
            ).url
            paid = approve(link, "charlie@ICICI")
            assert (paid.moved_minor, paid.payer_account, bool(paid.mandate_id)) == (
                100,
                "charlie@ICICI",
                bool(mandate),
            )
    assert cluster.checkout(link).merchant_name == "Gym"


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
