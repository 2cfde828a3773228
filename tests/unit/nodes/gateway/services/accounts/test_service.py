"""What an operator's deposits, withdrawals, voids and lists of accounts do at the gateway."""

from functools import partial
from unittest.mock import Mock
from uuid import uuid4

import pytest

from interbank.v1 import bank_pb2
from nodes.core.models import Kind, Reason
from tests.support.gateway.calling import payment, refusal
from tests.support.gateway.engine import OPERATOR

WHY = {"actor": "root", "memo": "why"}
DEPOSIT = {"kind": Kind.DEPOSIT, "account": "bob@HDFC", "amount_minor": 5, "currency": "INR", **WHY}


async def test_a_key_funds_once_and_refuses_a_changed_request(services):
    deposit = partial(services.call, OPERATOR, "ChangeAccount", payment_id=str(uuid4()), **DEPOSIT)
    assert await refusal(deposit(account="bob@AXIS")) == "NOT_FOUND account"
    assert [(await deposit()).replayed for _ in range(2)] == [False, True]
    for changed in {"amount_minor": 6}, {"kind": Kind.WITHDRAWAL}:
        assert (await refusal(deposit(**changed))).startswith("FAILED_PRECONDITION")


async def test_funding_has_its_direction_and_a_session_cannot_name_another_actor(services):
    await services.order("dave", "ChangeAccount", **DEPOSIT)
    await services.order(OPERATOR, "ChangeAccount", **DEPOSIT | {"kind": Kind.WITHDRAWAL})
    made = [decision.transaction for decision in await services.gateway.store.history_after("bob", 0, 9)]
    assert [(order.payer, order.payee, order.actor) for order in made] == [
        ("", "bob", "dave"),
        ("bob", "", "root"),
    ]


async def test_an_operator_voids_an_authorization_once_and_nothing_else(services):
    void = partial(services.order, OPERATOR, "VoidAuthorization", **WHY)
    held, paid = [await services.order("alice", method, **payment()) for method in ("Authorize", "Pay")]
    reasons = [(await void(original_id=original.transaction_id)).reason for original in (held, held, paid)]
    assert reasons == [Reason.NONE, Reason.ALREADY_VOIDED, Reason.NOT_AN_AUTHORIZATION]
    deposit = await services.order(OPERATOR, "ChangeAccount", **DEPOSIT)
    assert await refusal(void(original_id=deposit.transaction_id)) == "INVALID_ARGUMENT original_id"


async def test_pages_list_every_account_once_and_name_the_banks_that_are_unavailable(services):
    async def list_balances(bank, after, limit):
        balances = [{"account": f"{user}@{bank}"} for user in "abc" if user > after]
        return bank_pb2.ListBalancesResponse(balances=balances[:limit])

    connections, read = services.gateway.engine.banks.connections, partial(services.call, OPERATOR, "ListAccounts")
    for bank, connection in connections.items():
        connection.list_balances = partial(list_balances, bank)
    token = ""
    for expected in ["a@HDFC", "b@HDFC"], ["c@HDFC", "a@ICICI"], ["b@ICICI", "c@ICICI"], []:
        page = await read(page_size=2, page_token=token)
        assert [balance.account for balance in page.accounts] == expected
        token = page.next_page_token
    connections["HDFC"].list_balances = Mock(side_effect=ConnectionError)
    assert [(await read(bank=bank)).unavailable_banks for bank in ("", "icici")] == [["HDFC"], []]


async def test_a_new_user_cannot_take_a_name_from_any_page_of_a_banks_accounts(services, monkeypatch):
    monkeypatch.setattr("nodes.gateway.services.users.new_accounts._ACCOUNTS_PAGE", 1)
    bank = services.gateway.engine.banks.connections["ICICI"]
    bank.balances = [{"account": "carol@ICICI"}, {"account": "frank@ICICI"}]
    assert await refusal(services.gateway.add("frank", accounts=[{"bank": "HDFC"}])) == "FAILED_PRECONDITION"


@pytest.mark.slow
@pytest.mark.parametrize("field", ["display_name", "contact"])
async def test_a_name_or_contact_is_erased_only_when_the_last_account_is_known_to_be_closed(services, field):
    await services.gateway.change("alice", **{field: "Alice Berg"})
    banks = services.gateway.engine.banks.connections
    banks["HDFC"].balances = [{"account": "alice@HDFC", "status": "ACCOUNT_STATUS_ACTIVE"}]
    for kind, other_status, error, name in [
        (Kind.CLOSE, "ACTIVE", None, "Alice Berg"),
        (Kind.CLOSE, "FROZEN", None, "Alice Berg"),
        (Kind.CLOSE, "CLOSED", ConnectionError(), "Alice Berg"),
        (Kind.FREEZE, "CLOSED", None, "Alice Berg"),
        (Kind.CLOSE, "CLOSED", None, ""),
    ]:
        banks["ICICI"].balances = [{"account": "alice@ICICI", "status": f"ACCOUNT_STATUS_{other_status}"}]
        banks["ICICI"].error = error
        await services.order(OPERATOR, "ChangeAccount", kind=kind, account="alice@HDFC", currency="INR", **WHY)
        assert getattr((await services.gateway.users())["alice"], field) == name


@pytest.mark.slow
async def test_a_customer_reads_the_operators_reason_for_a_deposit_but_not_for_a_void(services):
    held = await services.order("alice", "Authorize", **payment())
    await services.order(OPERATOR, "VoidAuthorization", original_id=held.transaction_id, **WHY)
    await services.order(OPERATOR, "ChangeAccount", **DEPOSIT)
    assert [shown.memo for shown in (await services.call("bob", "ListPayments")).payments] == ["why", "", ""]
    _, void, _ = await services.gateway.store.history_after("bob", 0, 9)
    assert (void.transaction.actor, void.transaction.memo) == ("root", "why")
