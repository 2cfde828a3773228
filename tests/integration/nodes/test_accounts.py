"""Funding, freezing, closing and listing accounts, on real nodes. Each test has its own accounts."""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from uuid import uuid4

import pytest
from google.protobuf.duration_pb2 import Duration
from tenacity import Retrying

from interbank import NotFound, retry
from interbank.names import PeerKind
from interbank.tls import load_tls
from interbank.v1 import account_pb2, payment_pb2
from nodes.core.ledger import AccountStatus
from nodes.core.models import Kind, Reason
from orchestrator.admin.client import AdminClient
from orchestrator.admin.money.accounts import list_accounts
from tests.support.failpoints import held_at
from tests.support.running_nodes import BANKS, RunningNodes
from tests.support.timing import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.cluster]
EMPTY = sorted(f"u{number}" for number in range(2100))


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with RunningNodes(tmp_path_factory.mktemp("nodes")) as nodes:
        nodes.users |= {name: replace(nodes.users["bob"], name=name, accounts={"HDFC": 0}) for name in EMPTY}
        nodes.start()
        yield nodes
        assert not nodes.audit().findings


@pytest.fixture(scope="module")
def admin(nodes):
    with AdminClient(nodes.addresses["gateway"], load_tls(nodes.operator_files, kind=PeerKind.OPERATOR)) as admin:
        yield admin


def order(kind, account, amount_minor=0, **fields):
    fields = {"payment_id": str(uuid4()), "currency": "INR", "actor": "dave", "memo": "why"} | fields
    return account_pb2.ChangeAccountRequest(kind=kind, account=account, amount_minor=amount_minor, **fields)


def change(admin, *fields):
    return Reason(admin.call(order(*fields)).payment.reason)


def void(admin, original_id):
    fields = {"payment_id": str(uuid4()), "original_id": original_id, "actor": "dave", "memo": "why"}
    return Reason(admin.call(account_pb2.VoidAuthorizationRequest(**fields)).payment.reason)


def balance(admin, account):
    user, bank = account.split("@")
    [found] = list_accounts(admin, account_pb2.ListAccountsRequest(user=user, bank=bank)).accounts
    return found


def call(client, method, **fields):
    request = getattr(payment_pb2, f"{method}Request")(payment_id=str(uuid4()), **fields)
    return getattr(client.stub, method)(request, timeout=20, metadata=client.metadata).payment


def authorize(client, payer, seconds=600):
    fields = {"payer_account": payer, "payee_account": "bob@ICICI", "amount_minor": 100, "currency": "INR"}
    payment = call(client, "Authorize", **fields, duration=Duration(seconds=seconds))
    assert not payment.reason
    return payment.payment_id


def test_an_unknown_account_is_declined_and_an_unknown_bank_is_not_found(admin):
    assert change(admin, Kind.DEPOSIT, "nobody@HDFC", 1) is Reason.PAYEE_ACCOUNT_NOT_FOUND
    with pytest.raises(NotFound, match="AXIS"):
        change(admin, Kind.FREEZE, "alice@AXIS")


def test_a_frozen_account_moves_no_money_but_its_authorizations_end(nodes, admin):
    account = "charlie@SBI"
    with nodes.client("charlie") as charlie, nodes.client("bob") as bob:
        by_payee, by_operator, _ = (authorize(charlie, account, seconds) for seconds in (600, 600, 2))
        assert change(admin, Kind.FREEZE, account) is Reason.NONE
        assert charlie.pay("bob@ICICI", 1, payer=account).reason == Reason.ACCOUNT_FROZEN
        assert bob.pay(account, 1).reason == Reason.PAYEE_CANNOT_RECEIVE
        assert change(admin, Kind.WITHDRAWAL, account, 1) is Reason.ACCOUNT_FROZEN
        assert change(admin, Kind.DEPOSIT, account, 1) is Reason.PAYEE_CANNOT_RECEIVE
        assert change(admin, Kind.CLOSE, account) is Reason.ACCOUNT_FROZEN
        assert call(bob, "Capture", original_id=by_payee, original_payer="charlie").reason == Reason.ACCOUNT_FROZEN
        assert not call(bob, "Void", original_id=by_payee, original_payer="charlie").reason
        assert [void(admin, by_operator) for _ in range(2)] == [Reason.NONE, Reason.ALREADY_VOIDED]
        wait_until(lambda: balance(admin, account).reserved_minor == 0, "the expiry")
        listed = list_accounts(admin, account_pb2.ListAccountsRequest(status=AccountStatus.FROZEN))
        assert [each.account for each in listed.accounts] == [account]
        assert [each.memo for each in charlie.history().payments if each.kind == Kind.FREEZE] == [""]
        assert change(admin, Kind.UNFREEZE, account) is Reason.NONE
        paid = charlie.pay("bob@ICICI", 1, payer=account)
        assert (paid.reason, void(admin, paid.payment_id)) == (Reason.NONE, Reason.NOT_AN_AUTHORIZATION)


def test_an_account_closes_only_when_empty_and_stays_closed_after_a_restart(nodes, admin):
    account = "alice@SBI"
    with nodes.client() as alice:
        assert change(admin, Kind.CLOSE, account) is Reason.ACCOUNT_NOT_EMPTY
        authorization = authorize(alice, account)
        assert change(admin, Kind.WITHDRAWAL, account, balance(admin, account).available_minor) is Reason.NONE
        assert change(admin, Kind.CLOSE, account) is Reason.ACCOUNT_NOT_EMPTY
        assert void(admin, authorization) is Reason.NONE
        assert change(admin, Kind.WITHDRAWAL, account, 100) is Reason.NONE
        assert change(admin, Kind.CLOSE, account) is Reason.NONE
        nodes.kill("SBI")
        assert list_accounts(admin, account_pb2.ListAccountsRequest()).unavailable_banks == ["SBI"]
        nodes.start("SBI")
        wait_until(
            lambda: not list_accounts(admin, account_pb2.ListAccountsRequest(bank="SBI")).unavailable_banks, "SBI"
        )
        assert (balance(admin, account).status, balance(admin, account).posted_minor) == (AccountStatus.CLOSED, 0)
        assert alice.pay(account, 1).reason == Reason.PAYEE_CANNOT_RECEIVE
        assert change(admin, Kind.UNFREEZE, account) is Reason.ACCOUNT_CLOSED


def test_closing_while_payments_arrive_leaves_no_money_in_a_closed_account(nodes, admin):
    with nodes.client() as alice, ThreadPoolExecutor(4) as threads:
        for number, user in enumerate(EMPTY[-40:]):
            account = f"{user}@HDFC"
            calls = [(alice.pay, account, 1)] * 3
            calls.insert(number % 4, (change, admin, Kind.CLOSE, account))
            results = [future.result() for future in [threads.submit(*each) for each in calls]]
            is_closed = results.pop(number % 4) is Reason.NONE
            found, paid = balance(admin, account), sum(not each.reason for each in results)
            assert (found.status == AccountStatus.CLOSED, found.posted_minor) == (is_closed, paid)
            assert not (is_closed and paid)


@pytest.mark.parametrize("page_size", [0, 701, 2102])
def test_the_pages_list_every_customer_once_in_order(admin, page_size):
    users = BANKS | {"HDFC": [*BANKS["HDFC"], *EMPTY]}
    expected = [f"{user}@{bank}" for bank in sorted(users) for user in sorted(users[bank])]
    listed = list_accounts(admin, account_pb2.ListAccountsRequest(page_size=page_size))
    assert [each.account for each in listed.accounts] == expected
    listed = list_accounts(admin, account_pb2.ListAccountsRequest(bank="icici", page_size=1))
    assert len(listed.accounts) == len(BANKS["ICICI"])


def test_deposits_that_are_repeated_through_a_killed_gateway_count_once(nodes, admin):
    requests = [order(Kind.DEPOSIT, "u1@HDFC", 2**number) for number in range(16)]

    def deposit(request):
        return Retrying(**retry.policy(60))(admin.call, request).payment.reason

    assert not any(map(deposit, requests[:8]))
    with ThreadPoolExecutor(len(requests)) as threads:
        with held_at(nodes.failpoint_file("HDFC"), "bank.prepare.received"):
            reasons = threads.map(deposit, requests)
            wait_until(lambda: nodes.status("gateway").gateway.in_flight >= 8, "the other deposits in flight")
            nodes.kill("gateway")
        nodes.start("gateway")
        assert not any(reasons)
    assert balance(admin, "u1@HDFC").posted_minor == 2**16 - 1
