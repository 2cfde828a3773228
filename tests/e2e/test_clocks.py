"""`cluster chaos clock`: a wrong clock on one node is named, refused and survived."""

from contextlib import contextmanager
from datetime import UTC, datetime, timedelta

import pytest

from interbank import Client, NotStarted, Unauthenticated
from tests.support.replicated import ReplicatedCluster
from tests.support.running_cluster import RunningCluster
from tests.support.timing import wait_until

pytestmark = pytest.mark.slow
PAYMENT = "alice@HDFC", "bob@ICICI", "1.00", "INR"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with RunningCluster(tmp_path_factory.mktemp("clocks"), is_test=True, is_web=True, has_sbi=False) as running:
        with (running.folder / "cluster.yaml").open("a") as config:
            config.write("max_clock_offset: 10s\n")
        running.run("up")
        running.run("user", "set", "bob", "--merchant", "Bob's Shop")
        yield running


def connect(cluster, **options):
    address = cluster.nodes()["gateway"].address
    return Client(address, certs=cluster.folder / "certs", name="shell", retry=False, **options)


def wait_for_warning(cluster, process, code):
    wait_until(lambda: (process, code) in cluster.warnings(), code)


@contextmanager
def wrong_clock(cluster, process, shift):
    with cluster.begin("chaos", "clock", process, "--by", shift, "--for", "5m") as command:
        try:
            wait_for_warning(cluster, process, "clock_wrong")
            yield
        finally:
            command.kill()
    wait_until(lambda: not cluster.run("status", expect=None).returncode, "the cluster resumes")


@pytest.mark.ci
def test_a_gateway_that_jumps_ahead_and_restarts_expires_nothing_and_ends_no_session(cluster):
    with connect(cluster) as alice, cluster.client("bob") as bob:
        alice.login("alice", "alice123", renew=False)
        authorization = alice.authorize(*PAYMENT)
        bob.create_payment_request(*PAYMENT[1:], idempotency_key="order")
        with wrong_clock(cluster, "gateway", "40d"):
            with pytest.raises(NotStarted, match="clock is wrong"):
                alice.pay(*PAYMENT)
            assert "40 days" in cluster.run("doctor", expect=None).stdout
            assert 'node_clock_error_seconds{node="gateway"} 3.45' in cluster.run("metrics").stdout
            cluster.run("chaos", "kill", "gateway")
            wait_until(lambda: "HDFC, ICICI" in str(cluster.nodes()["gateway"].warnings), "both banks disagree")
            wait_for_warning(cluster, "gateway", "clock_wrong")
        assert bob.payment_request("order").status == "open"
        assert bob.capture(authorization.transaction_id).outcome == "committed"
        assert alice.pay(*PAYMENT).outcome == "committed"


@pytest.mark.ci
def test_a_gateway_that_is_behind_accepts_no_expired_key_even_before_it_has_heard_a_bank(cluster):
    with cluster.client("bob") as bob:
        key = bob.create_api_key("till", "read", password="bob123", expires_in=timedelta(seconds=1))
    wait_until(lambda: datetime.now(UTC) > key.key.expires_at, "the key has expired")

    def is_refused_by(text):
        with connect(cluster, api_key=key.secret) as till, pytest.raises(NotStarted) as refusal:
            till.balances()
        return text in str(refusal.value)

    with wrong_clock(cluster, "gateway", "-2m"):
        assert is_refused_by("clock is wrong")
        for bank in ("HDFC", "ICICI"):
            cluster.run("chaos", "pause", bank, "--hold")
        cluster.run("chaos", "kill", "gateway")
        wait_until(
            lambda: is_refused_by("until the banks have confirmed that its clock is correct"), "the gateway serves"
        )
        cluster.run("chaos", "heal", "--all")
    with connect(cluster, api_key=key.secret) as till, pytest.raises(Unauthenticated, match="has expired"):
        till.balances()


@pytest.mark.ci
def test_a_bank_with_a_wrong_clock_delays_only_its_own_payments(cluster):
    with connect(cluster) as alice:
        alice.login("alice", "alice123")
        with wrong_clock(cluster, "HDFC", "-1h"):
            wait_for_warning(cluster, "gateway", "bank_clock_wrong")
            with pytest.raises(NotStarted, match="HDFC"):
                alice.pay(*PAYMENT, idempotency_key="rent")
            assert alice.pay("alice@ICICI", *PAYMENT[1:]).outcome == "committed"
        assert alice.pay(*PAYMENT, idempotency_key="rent").outcome == "committed"


@pytest.mark.ci
@pytest.mark.parametrize("process", ["api", "console"])
def test_a_web_process_with_a_wrong_clock_is_named_and_keeps_serving(cluster, process):
    with wrong_clock(cluster, process, "400d"):
        assert cluster.nodes()[process].is_ready


@pytest.mark.parametrize("process", ["gateway", "HDFC", "api", "console"])
def test_each_process_tolerates_only_the_offset_in_cluster_yaml(cluster, process):
    with wrong_clock(cluster, process, "20s"):
        pass


def test_leaders_with_wrong_clocks_yield_to_their_replicas(tmp_path):
    with ReplicatedCluster(tmp_path, is_test=True, has_sbi=False) as replicated:
        replicated.run("up")
        with replicated.client("alice") as alice:
            for node in ("gateway", "HDFC"):
                leader = replicated.leader(node)
                with wrong_clock(replicated, leader, "40d"):
                    wait_until(lambda: replicated.leader(node) not in (None, leader), "a takeover")  # noqa: B023
                    assert alice.pay(*PAYMENT).outcome == "committed"
