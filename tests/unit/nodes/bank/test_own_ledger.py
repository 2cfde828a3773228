"""A bank with its own ledger: the real engine on a real file, before a ledger in memory."""

import shutil
from contextlib import closing
from uuid import uuid4

import apsw
import pytest
from msgspec.structs import replace

from interbank.connector import CLEARING, SUSPENSE, UNAPPLIED, Answer
from interbank.deadlines import scale_deadlines
from interbank.v1 import bank_pb2 as pb
from nodes.bank.reconciliation import reconcile
from nodes.bank.service import BankService
from nodes.common.clock import clock as process_clock
from nodes.core.follow_ons import capture_of, refund_of, void_of
from nodes.core.models import Kind, Reason, VoteKind
from nodes.wire.codec import keys_from_proto
from tests.support.every_kind import opening, order
from tests.support.own_ledger_node import authorization, balances, payment
from tests.support.own_ledger_node import ledger as ledger
from tests.support.own_ledger_node import node as node
from tests.support.own_ledger_node import start as start
from tests.support.timing import until


def lose(_answers):
    raise ConnectionError("the answer is lost")


async def test_a_yes_vote_follows_the_debit_and_a_commit_moves_it_on(node, ledger):
    paid = payment(30)
    assert (await node.vote(paid)).kind is VoteKind.YES
    assert balances(ledger) == {"alice": 70, SUSPENSE: 30}
    await node.decide(paid, True)
    await node.pay(payment(5, "carol@SBI", "bob@COOP"))
    await node.pay(payment(1, "bob@COOP", "alice@COOP"))
    assert balances(ledger) == {"alice": 71, "bob": 4, CLEARING: 25}
    assert await node.reconcile() == {}


@pytest.mark.parametrize(
    ("timeout_s", "delay_s", "vote"), [(2, 1, VoteKind.NO), (10, 4, VoteKind.YES), (10, 5, VoteKind.NO)]
)
async def test_a_payment_waits_for_a_slow_ledger_for_half_of_the_payment_timeout(
    node, ledger, monkeypatch, timeout_s, delay_s, vote
):
    scale_deadlines(timeout_s)
    now_us = process_clock.now_us()
    monkeypatch.setattr(process_clock, "now_us", lambda: now_us)
    with ledger.lock:
        await node.begin(paid := payment(5, "carol@SBI", "bob@COOP"))
        now_us += delay_s * 1_000_000
        await node.begin(payment(1))  # This batch sees the new time before the ledger can answer.
    await until(lambda: (*paid.key, 1) in node.votes)
    assert node.votes[*paid.key, 1].kind is vote


async def test_a_new_stream_is_told_of_an_attempt_that_still_waits_for_the_ledger(node, ledger):
    held, waiting, openings = payment(10), payment(30), []
    await node.vote(held)
    with ledger.lock:
        await node.begin(waiting)
        node.engine.open_stream(openings.append)
        await until(lambda: openings)
    assert [each.key for each in keys_from_proto(openings[0].in_doubt)] == [held.key, waiting.key]


async def test_authorizations_captures_voids_and_refunds_leave_suspense_empty(node, ledger):
    captured, voided = await node.pay(authorization(50)), await node.pay(authorization(20))
    [balance] = (
        await BankService("COOP", node.engine, None, None).GetBalances(pb.GetBalancesRequest(user="alice"), None)
    ).balances
    assert (balance.posted_minor, balance.reserved_minor, balance.available_minor) == (100, 70, 30)
    assert await node.reconcile() == {}
    capture = await node.pay(capture_of(captured, uuid4().bytes, 40))
    await node.pay(void_of(voided, uuid4().bytes, "carol"))
    await node.pay(refund_of(capture, uuid4().bytes, 15))
    assert balances(ledger) == {"alice": 75, CLEARING: 25}
    assert await node.reconcile() == {}


@pytest.mark.parametrize(
    ("transaction", "statuses", "reason"),
    [
        (payment(101), {}, Reason.INSUFFICIENT_FUNDS),
        (payment(1, "treasury@COOP"), {}, Reason.PAYER_ACCOUNT_NOT_FOUND),
        (payment(1), {"alice": "frozen"}, Reason.ACCOUNT_FROZEN),
        (payment(1, payee="nobody@COOP"), {}, Reason.PAYEE_ACCOUNT_NOT_FOUND),
        (payment(1, "carol@SBI", "bob@COOP"), {"bob": "closed"}, Reason.PAYEE_CANNOT_RECEIVE),
        (replace(payment(1, "carol@SBI", "bob@COOP"), currency="EUR"), {}, Reason.CURRENCY_MISMATCH),
        (replace(order(Kind.DEPOSIT, "bob", 5), payer_bank="COOP", payee_bank="COOP"), {}, Reason.MANAGED_BY_BANK),
    ],
)
async def test_what_the_ledger_does_not_allow_is_declined_for_good(node, ledger, transaction, statuses, reason):
    ledger.statuses = statuses
    assert (await node.vote(transaction)).reason is reason
    ledger.statuses, ledger.balances["alice"] = {}, 1000
    assert (await node.vote(transaction)).reason is reason
    assert not ledger.applied


@pytest.mark.parametrize("fault", [lose, lambda _: [], lambda _: [Answer("0" * 32)], lambda _: "applied"])
async def test_a_debit_whose_answer_is_lost_or_nonsense_is_applied_once(node, ledger, fault):
    ledger.on_answers = fault
    await node.pay(payment(30))
    assert balances(ledger) == {"alice": 70, CLEARING: 30}
    assert node.status.error.startswith("transfer: ")


async def test_an_attempt_is_neither_held_nor_reversed_until_its_debit_is_answered(node, ledger):
    await node.pay(payment(1))
    with ledger.lock:
        await node.begin(aborted := payment(30))
        await until(lambda: node.status.outbox == 1)
        assert await node.engine.holds() == []
        await node.decide(aborted, False)
        assert node.status.outbox == 1
    await node.drain()
    assert [each.amount_minor for each in ledger.applied] == [1, 1, 30, 30]
    assert balances(ledger) == {"alice": 99, CLEARING: 1}


async def test_a_debit_from_before_a_restart_is_reversed_and_its_attempt_gets_no_yes(start, ledger):
    async with start() as node:
        await node.pay(payment(1))
        ledger.lock.acquire()
        await node.begin(interrupted := payment(30))
        await until(lambda: node.status.outbox == 1)
    ledger.lock.release()
    async with start() as node:
        await node.drain()
        assert (await node.vote(interrupted)).kind is not VoteKind.YES
        assert balances(ledger) == {"alice": 99, CLEARING: 1}


async def test_a_newer_epoch_reverses_the_debit_of_the_older_one(node, ledger):
    paid = payment(60)
    assert [(await node.vote(paid, epoch)).kind for epoch in (1, 2)] == [VoteKind.YES] * 2
    await node.decide(paid, True, epoch=2)
    await node.drain()
    assert balances(ledger) == {"alice": 40, CLEARING: 60}


async def test_a_newer_epoch_aborts_an_attempt_that_waits(node, ledger):
    with ledger.lock:
        await node.begin(paid := payment(5, "carol@SBI", "bob@COOP"))
        await node.begin(paid, epoch=2)
    assert (await node.vote(paid, epoch=2)).kind is VoteKind.YES
    assert (*paid.key, 1) not in node.votes


async def test_other_fields_under_an_attempt_that_waits_get_no_yes(node, ledger):
    with ledger.lock:
        await node.begin(paid := payment(1))
        await node.begin(replace(paid, amount_minor=99))
    assert (await node.vote(paid)).kind is VoteKind.ABORTED
    await node.drain()
    assert balances(ledger) == {"alice": 100}


async def test_a_debit_on_which_the_connector_always_raises_is_no_difference_and_a_correction_drops_it(
    node, ledger, monkeypatch
):
    await node.pay(payment(1))
    transfer = ledger.transfer
    ledger.transfer = lambda items: (
        lose(items) if any(each.amount_minor == 13 for each in items) else transfer(items)
    )
    monkeypatch.setattr("nodes.core.own_ledger.participant.BACKLOG_MAX", 1)
    await node.begin(payment(13))
    await until(lambda: node.status.error)
    assert await node.reconcile() == await node.reconcile(correct=True) == {}
    await node.pay(payment(2))
    assert balances(ledger) == {"alice": 97, CLEARING: 3}


@pytest.mark.parametrize(("amount_minor", "reason"), [(0, Reason.ACCOUNT_EXISTS), (5, Reason.MANAGED_BY_BANK)])
async def test_the_switch_opens_no_account(node, amount_minor, reason):
    assert (await node.vote(opening("erin", amount_minor, "COOP"))).reason is reason


async def test_a_credit_that_a_closed_account_refuses_goes_to_unapplied(node, ledger):
    await node.vote(paid := payment(5, "carol@SBI", "bob@COOP"))
    ledger.statuses["bob"] = "closed"
    await node.decide(paid, True)
    await node.drain()
    assert balances(ledger) == {"alice": 100, CLEARING: -5, UNAPPLIED: 5}
    assert (node.status.redirected, ledger.applied[-1].reference.split()[-1]) == (1, "bob")
    assert await node.reconcile() == {}


async def test_a_restored_ledger_stops_the_node_until_it_is_corrected(node, ledger):
    await node.pay(payment(10))
    backup = ledger.backup()
    await node.pay(payment(20))
    await node.vote(held := payment(30))
    ledger.restore(backup)
    await until(lambda: node.status.stopped)
    await node.decide(held, False)
    assert (await node.vote(payment(1))).reason is Reason.BANK_UNAVAILABLE
    assert balances(ledger) == {"alice": 90, CLEARING: 10}
    assert await node.reconcile() == await node.reconcile(correct=True) == {"alice": -20, CLEARING: 20}
    await node.pay(payment(1))
    assert balances(ledger) == {"alice": 69, CLEARING: 31}
    assert await node.reconcile() == {}


async def test_a_restored_node_stops_and_a_reversed_debit_does_not_count_again(start, ledger, tmp_path):
    async with start() as node:
        await node.pay(payment(10))
    shutil.copy(tmp_path / "COOP.db", tmp_path / "backup")
    async with start() as node:
        await node.pay(payment(20))
        await node.vote(reversed_once := payment(30))
        await node.decide(reversed_once, False)
        await node.drain()
    shutil.copy(tmp_path / "backup", tmp_path / "COOP.db")
    async with start() as node:
        await until(lambda: node.status.stopped)
        assert await node.reconcile(correct=True) == {"alice": 20, CLEARING: -20}
        await node.pay(reversed_once)
        assert balances(ledger) == {"alice": 60, CLEARING: 40}


async def test_a_node_that_has_lost_its_outbox_stops_although_the_ledger_lists_nothing(start, ledger, tmp_path):
    ledger.transfer = lose
    async with start() as node:
        await node.vote(paid := payment(5, "carol@SBI", "bob@COOP"))
        await node.decide(paid, True)
    with closing(apsw.Connection(str(tmp_path / "COOP.db"))) as connection:
        connection.execute("DELETE FROM outbox")
    async with start() as node:
        assert node.status.stopped
        assert await node.reconcile() == {"bob": 5, CLEARING: -5}


async def test_reconciliation_finds_another_writer_in_suspense(node, ledger):
    await node.pay(payment(10))
    ledger.balances = ledger.balances | {SUSPENSE: 7}
    [finding] = (await reconcile(node.engine, node.engine.ledger, correct=False)).findings
    assert finding.startswith("the balance of @suspense is ₹0.07")


async def test_a_node_leaves_the_ledger_alone_until_the_gateway_has_accepted_its_database(start, ledger):
    async with start() as node:
        node.engine.defer_calls()
        await node.begin(payment(10))
        for _ in range(3):
            await node.engine.wait_for_calls()
            await node.engine.confirm_lease()
        assert not ledger.applied
        node.engine.open_stream(lambda _: None)
        await until(lambda: ledger.applied)
