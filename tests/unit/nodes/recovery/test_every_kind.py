"""A rebuilt node has every kind of transaction, and settles no debt twice."""

import time
from uuid import UUID

import pytest
from msgspec.structs import replace

from interbank.blocking import run_without_loop
from nodes.core.follow_ons import capture_of
from nodes.core.models import Kind, Transaction
from nodes.gateway.services.settlement.rebilling import find_rebilled
from tests.support.every_kind import (
    assert_behaves_like,
    authorization,
    close,
    new_id,
    settle,
    write_history,
)
from tests.support.in_process_cluster import BANKS, OPENING_MINOR, InProcessCluster
from tests.support.recovery import open_store, rebuild_bank, rebuild_gateway

pytestmark = pytest.mark.slow

OPENINGS = dict.fromkeys(("alice", "bob"), OPENING_MINOR)


@pytest.fixture(scope="module")
def history(tmp_path_factory):
    return write_history(tmp_path_factory.mktemp("history"))


@pytest.mark.parametrize("lost", [("gateway",), ("gateway", *BANKS, "gateway")], ids=" ".join)
def test_a_cluster_that_is_rebuilt_without_logs_behaves_like_the_original(history, tmp_path, lost):
    paths = history.cluster.copy(tmp_path).paths
    for node in lost:
        paths[node].unlink()
        if node == "gateway":
            assert rebuild_gateway(paths).windows == {2: True}
        else:
            assert rebuild_bank(paths, node, OPENINGS).opened_minor == 2 * OPENING_MINOR
    assert_behaves_like(history, tmp_path)


def test_a_rebuilt_gateway_need_not_read_its_decisions_again_for_their_totals(history, tmp_path):
    paths = history.cluster.copy(tmp_path).paths
    paths["gateway"].unlink()
    rebuild_gateway(paths)
    with open_store(paths["gateway"]) as store:
        assert run_without_loop(store.totals()).sequence == run_without_loop(store.chain_head()).last_sequence


def lose_gateway(cluster, old_copy=None):
    """Return the recovered windows, and the cluster after its next start."""
    cluster.stop()
    path = cluster.paths["gateway"]
    old_copy.replace(path) if old_copy else path.unlink()
    windows, restarted = rebuild_gateway(cluster.paths).windows, InProcessCluster(path.parent)
    restarted.now_us = cluster.now_us
    return windows, restarted


def settle_everything(cluster):
    """Return what HDFC has then received from outside, net, and require a clean audit."""
    close(cluster)
    for number in list(cluster.gateway.windows.unpaid):
        settle(cluster, cluster.gateway.windows.closed[number])
    clearing, paid_in = sorted(
        run_without_loop(cluster.banks["HDFC"].store.own_accounts()), key=lambda each: each.name
    )
    cluster.stop()
    assert (clearing.posted, cluster.audit().findings) == (0, [])
    return -paid_in.posted - 2 * OPENING_MINOR


def test_the_windows_of_an_old_copy_are_kept_and_their_debts_are_not_settled_again(tmp_path):
    cluster = InProcessCluster(tmp_path)
    cluster.pay(1)
    first = close(cluster)
    cluster.copy_database("gateway", tmp_path / "old")
    settle(cluster, first)
    for amount_minor in (20, 300):
        cluster.pay(amount_minor)
        settle(cluster, close(cluster))
    cluster.pay(400)
    windows, cluster = lose_gateway(cluster, tmp_path / "old")
    assert (windows, cluster.gateway.windows.closed[1].flows) == ({3: True}, first.flows)
    assert not cluster.gateway.windows.unpaid
    assert settle_everything(cluster) == 721


@pytest.mark.parametrize("commit", [True, False])
def test_a_settlement_in_doubt_cancels_its_debt_once_however_it_is_resolved(tmp_path, commit):
    cluster = InProcessCluster(tmp_path)
    cluster.pay(1)
    settle(cluster, close(cluster))
    cluster.pay(20)
    [debt] = close(cluster).debts()
    in_doubt = debt.settlement(new_id(), "eve", "RTGS")
    cluster.submit(in_doubt, missed_by="HDFC ICICI")
    cluster.pay(300)
    windows, cluster = lose_gateway(cluster)
    assert windows == {1: True, 2: False}
    assert cluster.resolve(UUID(bytes=in_doubt.payment_id), commit=commit, payer="@operator") == ""
    assert settle_everything(cluster) == 321


def test_a_settlement_in_doubt_between_two_settled_windows_is_recovered(tmp_path):
    cluster = InProcessCluster(tmp_path)
    cluster.pay(1)
    settle(cluster, close(cluster))
    cluster.pay(20)
    [debt] = close(cluster).debts()
    cluster.pay(300)
    settle(cluster, close(cluster))
    cluster.submit(in_doubt := debt.settlement(new_id(), "eve", "RTGS"), missed_by="HDFC ICICI")
    windows, cluster = lose_gateway(cluster)
    assert windows == {1: True, 2: False, 3: True}
    assert cluster.resolve(UUID(bytes=in_doubt.payment_id), commit=False, payer="@operator") == ""
    assert settle_everything(cluster) == 321


def test_a_window_that_was_settled_before_an_older_one_is_recovered_as_settled(tmp_path):
    cluster = InProcessCluster(tmp_path)
    for amount_minor in (1, 20):
        cluster.pay(amount_minor)
        newest = close(cluster)
    cluster.copy_database("gateway", tmp_path / "old")
    settle(cluster, newest)
    _, cluster = lose_gateway(cluster, tmp_path / "old")
    assert list(cluster.gateway.windows.unpaid) == [1]
    assert settle_everything(cluster) == 21


@pytest.mark.parametrize("late_bank", ["HDFC", "ICICI"])
def test_an_original_is_rebuilt_before_its_follow_on_whatever_the_clocks_say(tmp_path, late_bank):
    cluster = InProcessCluster(tmp_path)
    cluster.now_us = 1_000_000_000
    cluster.submit(original := authorization(50))
    cluster.clock_lag_us[late_bank] = 900_000_000
    cluster.submit(capture_of(original, new_id(), 20), missed_by=late_bank)
    _, cluster = lose_gateway(cluster)
    decisions = run_without_loop(cluster.gateway.store.read_decisions(0, 9))
    cluster.stop()
    assert [each.transaction.kind for each in decisions] == [Kind.AUTHORIZATION, Kind.CAPTURE]


def test_the_unconfirmed_debts_of_a_lost_window_are_listed_and_marked_in_the_next_one(tmp_path):
    def pay_around(*amounts_minor):
        for amount_minor, payer, payee in zip(amounts_minor, BANKS, (*BANKS[1:], BANKS[0]), strict=True):
            transaction = Transaction(new_id(), "alice", payer, "bob", payee, amount_minor, "INR", "")
            assert cluster.submit(transaction).decision.is_committed

    cluster = InProcessCluster(tmp_path)
    pay_around(10, 20, 30)
    confirmed, *others = close(cluster).debts()
    cluster.submit(confirmed.settlement(new_id(), "eve", "RTGS"))
    pay_around(1, 2, 3)
    cluster.stop()
    cluster.paths["gateway"].unlink()
    assert rebuild_gateway(cluster.paths).billed_debts == [replace(debt, window=2) for debt in others]

    cluster = InProcessCluster(tmp_path)
    cluster.now_us = time.time_ns() // 1000
    assert run_without_loop(find_rebilled(cluster.gateway, close(cluster))) == {debt.banks for debt in others}
    pay_around(1, 2, 3)
    assert not run_without_loop(find_rebilled(cluster.gateway, close(cluster)))
    cluster.stop()
