"""Reconciling and querying an institution's ledger while payments flow, calls hang, and commands are cut off."""

import asyncio
import threading
from itertools import cycle
from unittest.mock import DEFAULT, Mock

import pytest

from interbank.connector import CLEARING, SUSPENSE, UNAPPLIED, Account, Transfer
from interbank.deadlines import deadlines
from interbank.v1 import bank_pb2 as pb
from interbank.v1.payment_pb2 import ACCOUNT_STATUS_FROZEN
from nodes.audit.checks import check_journal
from nodes.bank import service
from nodes.bank.connector import LedgerClient, LedgerError
from nodes.bank.reconciliation import NotApproved, reconcile, wait_for_corrections
from nodes.bank.recover import recover_ledger
from nodes.bank_history.reader import BankHistory
from nodes.core.history.hash_chain import HashChain
from nodes.core.models import Decision, Outcome, Reason
from nodes.core.own_ledger import outbox
from nodes.core.own_ledger.participant import Lookup
from nodes.gateway.banks.readmission import order_rebuild
from nodes.rpc.context import set_caller
from nodes.rpc.errors import FailedPrecondition, Unavailable
from nodes.storage import database_at
from nodes.storage.copy import copy_node
from nodes.storage.gateway_changes import GatewayChanges
from tests.support.databases import make_gateway_store
from tests.support.gateway.engine import OPERATOR
from tests.support.own_ledger_node import authorization, balances, payment
from tests.support.own_ledger_node import ledger as ledger
from tests.support.own_ledger_node import node as node
from tests.support.own_ledger_node import start as start
from tests.support.timing import until


async def correct(node, **options):
    response = await reconcile(node.engine, node.engine.ledger, correct=True, **options)
    assert await wait_for_corrections(node.engine) == 0
    return response


async def compare(node):
    return await reconcile(node.engine, node.engine.ledger, correct=False)


async def forget(node, ledger, transaction):
    """Pay, and restore the ledger to what it was before."""
    backup = ledger.backup()
    await node.pay(transaction)
    ledger.restore(backup)
    await until(lambda: node.status.stopped)


def delay(ledger, call):
    """Make a call wait, before it takes effect, until the returned event is set."""
    may_return, original = threading.Event(), getattr(ledger, call)
    setattr(ledger, call, lambda items: may_return.wait(30) and original(items))
    return may_return


def with_lost_connections(ledger):
    """Return a client for which the first attempt at each read fails, as it can after a restart of the ledger."""
    connector = Mock(wraps=ledger)
    connector.transfers.side_effect = connector.accounts.side_effect = cycle([ConnectionError, DEFAULT])
    return LedgerClient(connector)


async def test_a_correction_succeeds_although_the_restore_has_ended_the_connections(node, ledger):
    await forget(node, ledger, payment(10))
    assert (await reconcile(node.engine, with_lost_connections(ledger), correct=True)).is_corrected
    await node.drain()
    assert balances(ledger) == {"alice": 90, CLEARING: 10}


@pytest.mark.parametrize("call", [outbox.Follow(0, "", 0, 0), Lookup(["alice"], [])])
async def test_the_node_learns_of_a_lost_connection_in_its_own_calls(ledger, call):
    assert (await with_lost_connections(ledger).complete(call)).error


async def test_transfers_that_are_under_way_are_no_differences(node, ledger):
    await node.vote(committed := payment(10))
    may_return = delay(ledger, "transfer")
    await node.decide(committed, True)
    await node.begin(payment(30))
    await until(lambda: node.status.outbox == 2)
    assert await node.reconcile() == {}
    assert (await correct(node)).is_corrected
    assert (node.status.outbox, node.status.stopped) == (2, "")
    may_return.set()


async def test_nothing_is_corrected_while_a_call_that_has_timed_out_may_still_apply(node, ledger, monkeypatch):
    await node.vote(paid := payment(10))
    monkeypatch.setattr(deadlines, "ledger_call_s", 0.5)
    may_return = delay(ledger, "transfer")
    await node.decide(paid, True)
    ledger.applied.append(Transfer("0" * 32, "alice", "alice", 1, "INR", "unexpected"))
    await until(lambda: node.status.stopped)
    monkeypatch.undo()
    with pytest.raises(LedgerError, match="has not returned"):
        await correct(node)
    may_return.set()
    await until(lambda: not node.engine.ledger.is_transferring)
    assert (await correct(node)).difference_count == 0
    assert balances(ledger) == {"alice": 90, CLEARING: 10}


async def test_a_transfer_that_applies_after_its_correction_stops_the_node_again(node, ledger):
    backup = ledger.backup()
    await node.pay(payment(5, "carol@SBI", "bob@COOP"))
    [late] = ledger.applied
    await until(lambda: node.engine._state.own_ledger.outbox.link.position)
    ledger.restore(backup)
    await until(lambda: node.status.stopped)
    await correct(node)
    ledger.transfer([late])
    await until(lambda: node.status.stopped)
    await correct(node)
    assert balances(ledger) == {"alice": 100, "bob": 5, CLEARING: -5}


async def test_a_rebuild_applies_no_replayed_payment_twice_and_reverses_a_dropped_one(start, ledger, tmp_path):
    async with start() as node:
        kept, dropped = await node.pay(payment(10)), await node.pay(payment(7))
    gateway, decisions = make_gateway_store(), [Decision(1, 1, kept, Outcome.COMMITTED, Reason.NONE, 1, 2)]
    chain = HashChain(await gateway.chain_head())
    chain.append(decisions, 2)
    await gateway.commit(GatewayChanges(decisions, chain=chain.take_changes()))
    await order_rebuild(gateway, "COOP", "eve", "host lost")
    await recover_ledger(
        database_at(tmp_path / "COOP.db"), None, BankHistory(gateway, "COOP"), True, reports=tmp_path
    )
    async with start() as node:
        assert node.status.stopped
        assert await node.reconcile() == {"alice": 7, CLEARING: -7}
        await correct(node)
        assert balances(ledger) == {"alice": 90, CLEARING: 10}
        await node.pay(dropped)
        assert balances(ledger) == {"alice": 83, CLEARING: 17}


async def test_an_interrupted_correction_leaves_the_node_stopped_and_can_be_repeated(start, ledger):
    async with start() as node:
        await forget(node, ledger, payment(10))
        may_return = delay(ledger, "accounts")
        correcting = asyncio.create_task(correct(node))
        await until(lambda: node.engine.ledger._running["accounts"])
        correcting.cancel()
        may_return.set()
    async with start() as node:
        assert (await node.vote(payment(1))).reason is Reason.BANK_UNAVAILABLE
        await correct(node)
        await correct(node)
        assert balances(ledger) == {"alice": 90, CLEARING: 10}


async def test_only_the_differences_that_were_reviewed_are_corrected(node, ledger):
    await node.vote(held := payment(7))
    await forget(node, ledger, payment(10))
    reviewed = await compare(node)
    await node.decide(held, False)
    changed = await correct(node, digest=reviewed.digest)
    assert (changed.is_corrected, balances(ledger)) == (False, {"alice": 93, SUSPENSE: 7})
    assert (await correct(node, digest=changed.digest)).is_corrected
    assert balances(ledger) == {"alice": 90, CLEARING: 10}


async def test_a_bank_approves_exactly_one_correction(node, ledger, tmp_path):
    proposed, approved = tmp_path / "corrections.proposed", tmp_path / "corrections.approved"
    await forget(node, ledger, payment(10))
    approved.write_text("alice -1\n")
    with pytest.raises(NotApproved, match="rename that file"):
        await correct(node, approvals=tmp_path)
    assert proposed.read_text().splitlines()[1:] == ["@clearing +10", "alice -10"]
    assert balances(ledger) == {"alice": 100}
    proposed.replace(approved)
    backup = ledger.backup()
    await correct(node, approvals=tmp_path)
    assert balances(ledger) == {"alice": 90, CLEARING: 10}
    ledger.restore(backup)
    await until(lambda: node.status.stopped)
    with pytest.raises(NotApproved):
        await correct(node, approvals=tmp_path)


async def test_what_a_customer_has_spent_meanwhile_is_taken_from_unapplied(node, ledger):
    await forget(node, ledger, payment(10))
    ledger.balances["alice"] = 0
    await correct(node)
    assert balances(ledger) == {UNAPPLIED: -10, CLEARING: 10}
    after = await compare(node)
    assert (after.difference_count, after.unapplied_minor) == (0, {"alice": "-10"})


async def test_a_transfer_in_another_currency_is_a_finding(node, ledger):
    await node.pay(payment(10))
    ledger.applied.append(Transfer("0" * 32, "alice", "bob", 1, "EUR", "other"))
    assert "a currency other than" in (await compare(node)).findings[0]


async def test_a_copy_with_holds_and_authorizations_does_not_vote_until_it_is_corrected(start, ledger, tmp_path):
    path, copy = tmp_path / "COOP.db", tmp_path / "copy.db"
    async with start() as node:
        await node.pay(payment(10))
        await node.pay(authorization(20))
        await node.vote(held := payment(30))
    with database_at(path).read_bank("COOP") as records:
        await copy_node(records, database_at(copy))
    with database_at(copy).read_bank("COOP") as records:
        assert (records.has_own_ledger, list(check_journal(records))) == (True, [])
    async with start() as node:
        await node.decide(held, True)
        await node.drain()
    copy.replace(path)
    async with start() as node:
        assert (await node.vote(payment(1))).reason is Reason.BANK_UNAVAILABLE
        await correct(node)
        assert balances(ledger) == {"alice": 40, SUSPENSE: 50, CLEARING: 10}
        await node.decide(held, False)
        await node.drain()
        assert balances(ledger) == {"alice": 70, SUSPENSE: 20, CLEARING: 10}


def test_the_error_of_a_call_that_is_not_repeated_is_forgotten_after_a_minute():
    idle = outbox.Outbox({}, "generation", has_journal=False)
    idle.note_result("accounts", "refused", 0)
    idle.note_result("transfers", "", 59_000_000)
    assert idle.error == "refused"
    idle.note_result("transfers", "", 60_000_000)
    assert not idle.error


# -- balances -------------------------------------------------------------------


def service_of(node):
    return service.BankService("COOP", node.engine, None, Mock())


async def test_a_node_that_has_stopped_shows_no_balance(node, ledger):
    await forget(node, ledger, authorization(10))
    with pytest.raises(Unavailable, match="reconciled"):
        await service_of(node).GetBalances(pb.GetBalancesRequest(user="alice"), None)


@pytest.mark.slow
async def test_balance_queries_that_hang_fail_and_leave_threads_for_payments(node, ledger):
    may_return, bank = delay(ledger, "accounts"), service_of(node)
    queries = [bank.GetBalances(pb.GetBalancesRequest(user="alice"), None) for _ in range(100)]
    assert {type(each) for each in await asyncio.gather(*queries, return_exceptions=True)} == {Unavailable}
    await node.pay(payment(10))
    assert not node.status.error
    may_return.set()


async def test_an_account_that_is_no_longer_linked_does_not_end_the_list_of_balances(node, ledger):
    await node.pay(payment(10, payee="bob@COOP"))
    del ledger.balances["alice"]
    listed = await service_of(node).ListBalances(pb.ListBalancesRequest(limit=1), None)
    assert [(each.account, each.posted_minor) for each in listed.balances] == [("bob@COOP", 10)]


async def test_totals_do_not_count_net_flows_as_balances(node):
    await node.pay(payment(10))
    [totals] = (await service_of(node).GetTotals(pb.GetTotalsRequest(), None)).totals
    assert (totals.customers_minor, totals.external_flow_minor) == (0, -10)


@pytest.mark.slow
async def test_a_comparison_sums_every_page_and_every_unapplied_credit_of_a_customer(node, ledger, monkeypatch):
    await node.pay(payment(10))
    incoming = [payment(amount_minor, "carol@SBI", "bob@COOP") for amount_minor in (1, 2)]
    for transaction in incoming:
        await node.vote(transaction)
    ledger.statuses["bob"] = "closed"
    for transaction in incoming:
        await node.decide(transaction, True)
    await node.drain()
    for name in "connector.PAGE", "reconciliation.PAGE", "reconciliation.RECORDS_PAGE":
        monkeypatch.setattr(f"nodes.bank.{name}", 1)
    found = await compare(node)
    assert (found.transfers, found.difference_count, found.findings) == (len(ledger.applied), 0, [])
    assert found.unapplied_minor == {"bob": "3"}


@pytest.mark.slow
async def test_a_balance_combines_the_nodes_reservations_with_the_ledgers_holds_and_status(node, ledger):
    await node.pay(authorization(20))
    ledger.accounts = lambda _: [Account("alice", "INR", "frozen", balance_minor=80, available_minor=75)]
    [shown] = (await service_of(node).GetBalances(pb.GetBalancesRequest(user="alice"), None)).balances
    assert (shown.posted_minor, shown.reserved_minor, shown.held_minor, shown.available_minor) == (100, 20, 5, 75)
    assert shown.status == ACCOUNT_STATUS_FROZEN


@pytest.mark.slow
async def test_a_call_corrects_nothing_without_the_reviewed_digest_and_the_banks_approval(node, ledger, tmp_path):
    await forget(node, ledger, payment(10))
    set_caller(OPERATOR)
    request = pb.ReconcileRequest(correct=True, actor="eve", reason="restored")
    with pytest.raises(FailedPrecondition):
        await service.BankService("COOP", node.engine, None, Mock(), tmp_path).Reconcile(request, None)
    request.digest = "of another comparison"
    assert not (await service_of(node).Reconcile(request, None)).is_corrected
    assert balances(ledger) == {"alice": 100}


@pytest.mark.slow
async def test_a_balance_waits_for_a_credit_that_is_on_its_way_to_the_ledger(node, ledger, monkeypatch):
    monkeypatch.setattr(deadlines, "ledger_query_s", 30)
    await node.vote(incoming := payment(5, "carol@SBI", "bob@COOP"))
    may_return, bank = delay(ledger, "transfer"), service_of(node)
    await node.decide(incoming, True)
    of_bob = asyncio.create_task(bank.GetBalances(pb.GetBalancesRequest(user="bob"), None))
    assert (await bank.GetBalances(pb.GetBalancesRequest(user="alice"), None)).balances
    may_return.set()
    assert (await of_bob).balances[0].posted_minor == 5
