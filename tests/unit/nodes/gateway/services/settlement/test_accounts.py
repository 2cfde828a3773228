"""A window's accounts add up, continue those of the previous window, and agree with the banks' ledgers."""

import dataclasses
from collections import Counter
from random import Random
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from interbank.blocking import run_without_loop
from interbank.v1 import settlement_pb2 as pb
from interbank.v1.bank_pb2 import GetBalancesResponse
from nodes.core.follow_ons import capture_of, refund_of
from nodes.core.models import Kind
from nodes.core.roles import Role
from nodes.core.users.banks import Bank
from nodes.core.users.changes import DeclaredUser
from nodes.core.users.registry import Merchant
from nodes.gateway.services.settlement import accounts as window_accounts
from nodes.recovery.rules import recover_windows
from nodes.rpc.errors import InvalidArgument, NotFound, Unavailable
from nodes.storage import turnover
from tests.support.every_kind import authorization, close, new_id, opening, order, payment, settle
from tests.support.in_process_cluster import BANKS, OPENING_MINOR, InProcessCluster
from tests.support.registry import seed_registry

pytestmark = pytest.mark.slow


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    """Provide a cluster in which alice and bob have accounts without an OPEN, and carol and dave await theirs."""
    for name, size in ("_PAGE_ROWS", 1), ("_STEP_USERS", 1), ("_STEP_DECISIONS", 2):
        monkeypatch.setattr(window_accounts, name, size)
    cluster = InProcessCluster(tmp_path)
    listed = {"alice": BANKS, "bob": BANKS, "carol": ["SBI"], "dave": ["SBI"]}
    users = [DeclaredUser(name, Role.CUSTOMER, "", accounts=dict.fromkeys(at, 0)) for name, at in listed.items()]
    users[1] = dataclasses.replace(users[1], merchant=Merchant("Bob's Bar"))
    run_without_loop(seed_registry(cluster.gateway.store, users, map(Bank, BANKS), cluster.gateway.chain))

    async def get_balances(user):
        return GetBalancesResponse(balances=[{}] if user in ("alice", "bob") else [], opening_minor=OPENING_MINOR)

    cluster.connections = {bank: SimpleNamespace(get_balances=get_balances) for bank in BANKS}
    yield cluster
    cluster.stop()


def read(cluster, number, page_token="", between_pages=lambda: None, **fields):
    def query(function):
        return function(cluster.gateway)

    banks = SimpleNamespace(connections=cluster.connections, is_allowed=cluster.connections.__contains__)
    engine, rows = SimpleNamespace(query=query, read=query, banks=banks), []
    while True:
        request = pb.ListWindowAccountsRequest(number=number, page_token=page_token, **fields)
        page = run_without_loop(window_accounts.list_window_accounts(engine, request))
        rows += page.accounts
        if not (page_token := page.next_page_token):
            assert len({row.account for row in rows}) == len(rows)
            return {row.account: row for row in rows}
        between_pages()


def figures(row):
    return row.opening_minor, row.in_minor, row.out_minor, row.closing_minor


def read_ledgers(cluster):
    return Counter(
        {
            f"{account.name}@{name}": account.posted
            for name, bank in cluster.banks.items()
            for account in run_without_loop(bank.store.read_accounts("", 100))
            if account.is_customer
        }
    )


@pytest.mark.parametrize("buffered", [1, 17, 10_000])
def test_every_figure_is_what_the_ledgers_showed_even_if_the_clock_went_back(cluster, monkeypatch, buffered):
    monkeypatch.setattr(turnover, "BUFFERED_MAX", buffered)
    random, expected = Random(buffered), []
    cluster.now_us += 50 * turnover.DAY_US
    for newcomer in "", "dave", "", "carol", "", "":
        paid, reserved = payment(random.randrange(9, 50)), authorization(20, 999 * turnover.DAY_US)
        steps = [paid, reserved, refund_of(paid, new_id(), 3), capture_of(reserved, new_id(), 15), payment(9999)]
        steps += [
            order(Kind.DEPOSIT, "bob", 8),
            order(Kind.WITHDRAWAL, "bob", 5),
            replace(payment(2), payee="alice"),
        ]
        steps += [opening(newcomer, 7)] if newcomer else [authorization(1, 999 * turnover.DAY_US)]
        start, received, spent = read_ledgers(cluster), Counter(), Counter()
        for step in steps:
            cluster.now_us += random.choice([0] * 9 + [1, 1, -1]) * turnover.DAY_US
            before = read_ledgers(cluster)
            assert cluster.submit(step).decision.is_committed == (step.amount_minor != 9999)
            end = read_ledgers(cluster)
            received, spent = received + (end - before), spent + (before - end)
        expected.append({name: tuple(str(sums[name]) for sums in (start, received, spent, end)) for name in end})
        settle(cluster, close(cluster))
    for number, rows in enumerate(expected, 1):
        assert {name: figures(row) for name, row in read(cluster, number).items()} == rows


def test_refunds_and_withdrawals_are_told_apart_and_count_only_if_committed_in_the_window(cluster):
    for scale in 1, 2:
        paid = payment(50)
        refunds = [refund_of(paid, new_id(), minor * scale) for minor in (1, 2, 4, 999)]
        withdrawals = [order(Kind.WITHDRAWAL, "bob", minor * scale) for minor in (10, 9999)]
        for step in paid, *refunds, *(replace(it, payer_bank="HDFC", payee_bank="HDFC") for it in withdrawals):
            cluster.submit(step)
        close(cluster)
    for scale in 1, 2:
        assert {
            name: (int(row.out_minor), int(row.refunds_minor), int(row.withdrawals_minor))
            for name, row in read(cluster, scale).items()
            if row.out_minor != "0"
        } == {"alice@ICICI": (50, 0, 0), "bob@HDFC": (17 * scale, 7 * scale, 10 * scale)}


@pytest.mark.parametrize("step_users", [1, 25])
def test_the_merchants_alone_have_the_same_rows_as_in_the_whole_report(cluster, monkeypatch, step_users):
    monkeypatch.setattr(window_accounts, "_STEP_USERS", step_users)
    cluster.pay(5)
    expected = {name: row for name, row in read(cluster, 1).items() if row.merchant_name == "Bob's Bar"}
    assert expected["bob@HDFC"].in_minor == "5"
    assert read(cluster, 1, merchants_only=True) == expected


def test_the_open_window_balances_although_payments_arrive_between_its_pages(cluster):
    cluster.pay(5)
    rows = read(cluster, 1, between_pages=cluster.pay)
    assert (rows["alice@ICICI"].out_minor, rows["bob@HDFC"].in_minor) == ("5", "5")


def test_a_balance_that_the_gateway_cannot_know_is_left_empty(cluster):
    cluster.submit(opening("carol", 7))
    cluster.pay(5, payer_bank="SBI")
    cluster.connections["HDFC"].get_balances = AsyncMock(return_value=GetBalancesResponse(has_own_ledger=True))
    del cluster.connections["SBI"]
    rows = read(cluster, 1)
    assert (figures(rows["bob@HDFC"]), rows["bob@HDFC"].has_own_ledger) == (("", "5", "0", ""), True)
    assert figures(rows["alice@SBI"]) == ("", "0", "5", "")
    assert (figures(rows["carol@SBI"]), rows["carol@SBI"].is_bank_retired) == (("0", "7", "0", "7"), True)


def test_no_account_is_omitted_because_its_bank_is_down(cluster):
    cluster.connections["HDFC"].get_balances = AsyncMock(side_effect=ConnectionError)
    with pytest.raises(Unavailable):
        read(cluster, 1)


def test_a_recovered_window_carries_the_balances_to_the_next_one(cluster):
    cluster.pay(5)
    first, windows = close(cluster), cluster.gateway.windows
    cluster.pay(7)
    [debt] = windows.current(cluster.gateway.coordinator.totals).debts()
    windows.record(*recover_windows(first, [(debt.settlement(new_id(), "eve", "RTGS"), True)], "eve", 1))
    assert [figures(read(cluster, number)["bob@HDFC"]) for number in (2, 3)] == [
        ("1005", "0", "0", "1005"),
        ("1005", "7", "0", "1012"),
    ]


def test_an_unknown_window_or_page_is_refused(cluster):
    for number, token in (0, ""), (1, "alice"), (1, "9/alice"), (1, "0/\0"):
        with pytest.raises(InvalidArgument):
            read(cluster, number, token)
    with pytest.raises(NotFound):
        read(cluster, 2)
