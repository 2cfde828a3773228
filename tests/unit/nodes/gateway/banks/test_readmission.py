"""A rebuilt ledger is readmitted only if it follows from the gateway's records."""

from datetime import UTC
from uuid import uuid4
from zlib import crc32

import pytest
from msgspec import json, to_builtins

from interbank.blocking import run_without_loop
from nodes.bank.batch import load_state
from nodes.bank.roll_forward import roll_forward
from nodes.bank_history.reader import BankHistory
from nodes.core.coordinator import Request
from nodes.core.history.hash_chain import ChainHead
from nodes.core.history.records import REBUILD_ORDERED
from nodes.core.models import BY_OPERATOR, THE_BANK, AttemptKey, Consent, Kind, Transaction
from nodes.core.settlement import Clearing, clearing_of
from nodes.core.users.banks import Bank
from nodes.core.validation import ProtocolError
from nodes.gateway.banks.handshake import DivergenceCheck
from nodes.gateway.banks.readmission import (
    BankBusy,
    LedgerDiffers,
    LedgerSummary,
    find_orders,
    order_rebuild,
    readmit,
    sum_openings,
)
from nodes.gateway.batch import Begin, close_window
from nodes.storage import database_at
from nodes.storage.copy import current_totals
from nodes.wire.codec import head_from_proto, head_to_proto
from tests.support.every_kind import opening
from tests.support.in_process_cluster import BANKS, OPENING_MINOR, InProcessCluster
from tests.support.recovery import declare_accounts
from tests.support.registry import declare, seed_registry


@pytest.fixture
def cluster(tmp_path):
    """Return a cluster in which HDFC has settled a debt and a credit, and has paid since."""
    cluster = InProcessCluster(tmp_path)
    declare_accounts(cluster.gateway.store, dict.fromkeys(("alice", "bob"), OPENING_MINOR), cluster.gateway.chain)
    cluster.pay(100)
    cluster.pay(30, payer_bank="HDFC", payee_bank="SBI")
    window = run_without_loop(close_window(cluster.gateway, "eve", cluster.now_us))
    orders = [debt.settlement(uuid4().bytes, "eve", "wire") for debt in window.debts()]
    for kind, payer, payee, amount_minor in (
        (Kind.DEPOSIT, THE_BANK, "bob", 50),
        (Kind.WITHDRAWAL, "bob", THE_BANK, 20),
        (Kind.OPEN, THE_BANK, "carol", 400),
    ):
        terms = payer, "HDFC", payee, "HDFC", amount_minor, "INR", "why", kind
        orders.append(Transaction(uuid4().bytes, *terms, other_initiator=BY_OPERATOR, actor="eve"))
    assert all(cluster.submit(order).decision.is_committed for order in orders)
    cluster.newest = AttemptKey(cluster.pay(7).bytes, "alice", 1)
    return cluster


def describe(cluster, bank="HDFC"):
    store = cluster.banks[bank].store
    clearing = clearing_of(run_without_loop(store.own_accounts()))
    return LedgerSummary(
        run_without_loop(store.chain_head()), run_without_loop(store.newest_checkpoint("gateway")), clearing, []
    )


def rebuild(cluster, bank="HDFC"):
    cluster.gateway.coordinator.disconnect(bank)
    run_without_loop(cluster.banks[bank].store.close())
    cluster.paths[bank].unlink()
    store = run_without_loop(database_at(cluster.paths[bank]).open_bank(bank))
    run_without_loop(roll_forward(store, BankHistory(cluster.gateway.store, bank), False))
    cluster.banks[bank] = run_without_loop(load_state(bank, store))
    return describe(cluster, bank)


def admit(cluster, ledger, bank="HDFC"):
    least_minor, most_minor, _ = run_without_loop(sum_openings(bank, "", cluster.gateway))
    opened = range(least_minor, most_minor + 1)
    run_without_loop(
        readmit(cluster.gateway, bank, ledger, "eve", "lost disk", cluster.now_us, opened_minor=opened)
    )


@pytest.mark.parametrize("bank", BANKS)
def test_a_rebuilt_ledger_is_readmitted_while_the_others_pay_and_passes_the_audit(cluster, bank):
    one, other = sorted({*BANKS} - {bank})
    ledger = rebuild(cluster, bank)
    cluster.pay(1, payer_bank=one, payee_bank=other)
    admit(cluster, ledger, bank)
    cluster.gateway.coordinator.connect(bank, [], {})
    cluster.pay(1, payer_bank=one, payee_bank=bank)
    cluster.stop()
    report = cluster.audit()
    assert (list(report.findings), [recovery.node for recovery in report.recoveries]) == ([], [bank])


def test_the_new_head_is_durable_even_if_no_checkpoint_is_due(cluster):
    ledger = rebuild(cluster)
    admit(cluster, ledger)
    assert run_without_loop(cluster.gateway.store.newest_checkpoint("HDFC")).hash == ledger.head.hash


@pytest.mark.parametrize(
    ("changes", "difference"),
    [
        ({"clearing": {"INR": Clearing(2501, {"ICICI": -7})}}, "25.01 instead of 25.00 INR"),
        ({"clearing": {"INR": Clearing(2499, {"ICICI": -7})}}, "24.99 instead of 25.00 INR"),
        ({"clearing": {"INR": Clearing(2500, {})}}, "ICICI 0.00 instead of -0.07 INR"),
        ({"clearing": {"INR": Clearing(2500, {"ICICI": -7, "AXIS": 1})}}, "AXIS 0.01 instead of 0.00 INR"),
        ({"clearing": {"INR": Clearing(2500, {"ICICI": -7}), "USD": Clearing(1, {})}}, "USD"),
        ({"clearing": {"INR": Clearing(2500, {"ICICI": -7}), "USD": Clearing(0, {"SBI": 1})}}, "USD"),
        ({"clearing": {"USD": Clearing(2500, {"ICICI": -7})}}, "USD"),
        ({"checkpoint": None}, "rolled forward"),
        ({"checkpoint": ChainHead(1, 0, bytes(32))}, "rolled forward"),
        ({"checkpoint": ChainHead(10**6, 0, bytes(32))}, "rolled forward"),
    ],
)
def test_a_difference_is_named_and_nothing_is_recorded(cluster, changes, difference):
    ledger, head = rebuild(cluster), cluster.gateway.chain.head
    with pytest.raises(LedgerDiffers, match=difference):
        admit(cluster, ledger._replace(**changes))
    assert cluster.gateway.chain.head == head


def test_a_hold_of_a_commit_is_refused_and_one_that_will_be_released_is_not(cluster):
    ledger = rebuild(cluster)
    with pytest.raises(LedgerDiffers, match="not posted"):
        admit(cluster, ledger._replace(in_doubt=[cluster.newest]))
    admit(cluster, ledger._replace(in_doubt=[AttemptKey(bytes(16), "alice", 1)]))


def test_a_ledger_that_lacks_only_a_payment_within_the_bank_is_refused(cluster):
    before = describe(cluster)
    cluster.pay(1, payer_bank="HDFC")
    cluster.gateway.coordinator.disconnect("HDFC")
    with pytest.raises(LedgerDiffers, match="newest commit"):
        admit(cluster, before)


def test_the_former_ledger_cannot_be_readmitted_although_its_totals_agree(cluster):
    former = describe(cluster)
    admit(cluster, rebuild(cluster))
    with pytest.raises(LedgerDiffers, match="recovery by eve"):
        admit(cluster, former)


@pytest.mark.parametrize("rounds", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_two_banks_that_were_rebuilt_together_are_both_readmitted_and_pay_each_other(cluster, rounds):
    banks = ["HDFC", "SBI"]
    for _ in range(rounds):
        for bank, ledger in [(bank, rebuild(cluster, bank)) for bank in banks]:
            admit(cluster, ledger, bank)
    for bank in banks:
        cluster.gateway.coordinator.connect(bank, [], {})
    payment = Transaction(uuid4().bytes, "alice", "HDFC", "bob", "SBI", 1, "INR", "")
    assert cluster.submit(payment).decision.is_committed
    cluster.stop()
    report = cluster.audit()
    assert (list(report.findings), [recovery.node for recovery in report.recoveries]) == ([], banks * rounds)


def test_an_order_lasts_until_a_ledger_that_was_rebuilt_after_it_is_readmitted(cluster):
    store, former = cluster.gateway.store, rebuild(cluster)
    for actor in ("dave", "erin"):
        run_without_loop(order_rebuild(store, "HDFC", actor, "host lost"))
    cluster.gateway.chain.head, cluster.gateway.chain.buffered = run_without_loop(store.chain_head()), {}
    with pytest.raises(LedgerDiffers):
        admit(cluster, former)
    assert {bank: order.actor for bank, order in run_without_loop(find_orders(store)).items()} == {"HDFC": "erin"}
    admit(cluster, rebuild(cluster))
    assert not run_without_loop(find_orders(store))
    cluster.stop()
    assert not cluster.audit().findings


def test_a_bank_cannot_order_its_own_readmission_by_reporting_the_placeholder():
    with pytest.raises(ProtocolError):
        head_from_proto(head_to_proto(REBUILD_ORDERED))


def test_a_bank_waits_while_its_former_process_is_connected(cluster):
    ledger = rebuild(cluster)
    cluster.gateway.coordinator.connect("HDFC", [], {})
    with pytest.raises(BankBusy):
        admit(cluster, ledger)


def test_a_bank_does_not_wait_for_the_transactions_of_other_banks(cluster):
    ledger = rebuild(cluster)
    payment = Transaction(uuid4().bytes, "alice", "ICICI", "bob", "SBI", 1, "INR", "")
    cluster.process_batch([Begin([Request(payment, None, Consent("", 0, cluster.now_us))])])
    admit(cluster, ledger)
    assert [recovery.node for recovery in run_without_loop(cluster.gateway.store.recoveries())] == ["HDFC"]


def test_a_bank_waits_until_its_transactions_are_decided(cluster):
    payment = Transaction(uuid4().bytes, "alice", "HDFC", "bob", "SBI", 1, "INR", "")
    cluster.process_batch([Begin([Request(payment, None, Consent("", 0, cluster.now_us))])])
    ledger = rebuild(cluster)
    with pytest.raises(BankBusy):
        admit(cluster, ledger)
    cluster.process_batch([])
    admit(cluster, ledger)
    cluster.stop()
    assert not cluster.audit().findings


def test_a_bank_is_challenged_with_its_newest_commit_however_old_that_is(cluster, monkeypatch):
    async def find_nothing_recent(*_):
        return None

    cluster.pay(1, payee_bank="SBI")
    monkeypatch.setattr(type(cluster.gateway.store), "newest_committed", find_nothing_recent)
    assert run_without_loop(DivergenceCheck().challenge(cluster.gateway, "HDFC")).committed == cluster.newest


def test_incomplete_totals_are_recomputed(cluster):
    store, totals = cluster.gateway.store, cluster.gateway.coordinator.totals
    added = "paid_in", "settled", "newest"
    old = json.encode({name: value for name, value in to_builtins(totals).items() if name not in added})
    store._execute("UPDATE totals SET sums = ?, checksum = ?", (old.decode(), crc32(old)))
    assert run_without_loop(current_totals(store, UTC)) == totals


@pytest.mark.slow
def test_an_opening_balance_counts_as_undecided_only_at_a_bank_that_has_no_open_for_it(cluster):
    dan = declare("dan", accounts={"HDFC": 5, "SBI": 7})
    run_without_loop(seed_registry(cluster.gateway.store, [dan], map(Bank, BANKS), cluster.gateway.chain))
    cluster.submit(opening("dan", 7, "SBI"))
    for bank, minor in ("HDFC", 2 * OPENING_MINOR + 5), ("SBI", 2 * OPENING_MINOR):
        assert run_without_loop(sum_openings(bank, "", cluster.gateway)) == (minor, minor, "dan")
        admit(cluster, rebuild(cluster, bank), bank)
