"""A bank is retired only when nobody waits for it, and stays retired."""

import asyncio
from unittest.mock import AsyncMock, Mock
from uuid import uuid4

import pytest

from interbank.v1 import admin_pb2, bank_pb2
from nodes.common.clock import clock
from nodes.core.coordinator import BankUnknown
from nodes.core.follow_ons import void_of
from nodes.core.models import BY_OPERATOR, Consent, Kind, Reason, Transaction, Vote, VoteKind
from nodes.core.users.banks import Bank
from nodes.gateway.batch import Voted, close_window
from nodes.rpc.errors import NotFound, PermissionDenied, Unauthenticated
from tests.support.gateway.administered import BANKS
from tests.support.gateway.calling import payment
from tests.support.gateway.engine import settle
from tests.support.registry import banks_request


@pytest.fixture
async def gateway(enrolling):
    """Return a gateway with two connected banks, whose accounts are empty."""
    gateway = enrolling.administered
    await gateway.add("erin", accounts=[{"bank": bank} for bank in BANKS])
    await gateway.add("bob", accounts=[{"bank": bank} for bank in BANKS])
    gateway.engine.divergence.may_lack_records = lambda _: False
    gateway.engine.coordinator.opening.clear()
    for bank in BANKS:
        connection = Mock(flush=AsyncMock(), list_balances=AsyncMock(return_value=bank_pb2.ListBalancesResponse()))
        gateway.engine.banks.connections[bank] = connection
        gateway.engine.bank_connected(bank, bank_pb2.TransactResponse())
    await settle(gateway.engine)
    return gateway


def transfer(payer_bank="HDFC", payee_bank="ICICI", **fields):
    return Transaction(uuid4().bytes, "erin", payer_bank, "bob", payee_bank, 100, "INR", "", **fields)


async def begin(gateway, transaction):
    answer = asyncio.create_task(gateway.engine.pay(transaction, Consent("", 0, clock.now_us())))
    await asyncio.sleep(0)
    await settle(gateway.engine)
    return answer


async def commit(gateway, transaction):
    answer = await begin(gateway, transaction)
    for bank in transaction.banks:
        gateway.engine._queue.put(
            Voted(bank, [Vote(*transaction.key, gateway.engine.epoch, VoteKind.YES, Reason.NONE)], [], 1)
        )
    assert (await answer).decision.is_committed


async def retire(gateway, bank="HDFC", **fields):
    request = admin_pb2.RetireBankRequest(bank=bank, actor="priya", reason="why", **fields)
    return [obstacle.code for obstacle in (await gateway.call("RetireBank", request)).obstacles]


@pytest.mark.parametrize("banks", [("HDFC", "ICICI"), ("ICICI", "HDFC")])
async def test_all_obstacles_are_listed_until_each_is_removed(gateway, banks):
    authorization = transfer(*banks, kind=Kind.AUTHORIZATION, expires_at_us=2**60)
    await commit(gateway, authorization)
    await commit(gateway, transfer(*banks))
    gateway.engine.banks.connections["HDFC"].list_balances.side_effect = ConnectionError
    assert await retire(gateway) == ["debts", "authorizations", "balances_unknown"]
    await commit(gateway, void_of(authorization, uuid4().bytes, BY_OPERATOR))
    window = await gateway.engine.query(lambda state: close_window(state, "priya", clock.now_us()))
    assert await retire(gateway, leave_balances=True) == ["debts"]
    await commit(gateway, next(window.debts()).settlement(uuid4().bytes, "priya", "wire"))
    assert await retire(gateway, leave_balances=True, dry_run=True) == []
    assert gateway.registry.retired == ()
    assert await retire(gateway, leave_balances=True) == []
    assert gateway.registry.retired == ("HDFC",)


@pytest.mark.parametrize("race", [begin, commit])
async def test_a_payment_during_the_checks_prevents_the_retirement(gateway, race):
    async def pay():
        await race(gateway, transfer())

    gateway.engine.banks.connections["HDFC"].flush = pay
    assert await retire(gateway) == ["still_active"]
    assert gateway.registry.retired == ()


async def test_payments_of_other_banks_do_not_prevent_the_retirement(gateway):
    gateway.engine.banks.connections["HDFC"].flush = lambda: commit(gateway, transfer("ICICI", "ICICI"))
    assert await retire(gateway) == []
    assert await retire(gateway, "ICICI") == ["last_bank"]
    with pytest.raises(NotFound):
        await retire(gateway, "AXIS")


async def test_a_gateway_that_may_lack_records_retires_no_bank(gateway):
    gateway.engine.divergence.may_lack_records = lambda _: True
    assert await retire(gateway) == ["records_incomplete"]


async def test_neither_its_stream_nor_an_old_file_nor_a_failover_brings_a_bank_back(gateway, enrolling):
    await enrolling.enrol("HDFC", asha="1")
    token = await enrolling.log_in("HDFC", "1")
    key = await enrolling.create_key(token)
    assert await retire(gateway) == []
    for credential in (token, key):
        with pytest.raises(Unauthenticated):
            enrolling.authenticate(credential)
    gateway.engine.bank_connected("HDFC", bank_pb2.TransactResponse())
    gateway.engine.bank_disconnected("HDFC")
    assert await (await begin(gateway, transfer())) == BankUnknown("HDFC", "payer_account")
    assert await enrolling.declare() == {}
    assert (await gateway.call("ApplyBanks", banks_request(BANKS, second_approver=True))).notes
    await enrolling.start()
    assert (list(gateway.registry.banks), await retire(gateway)) == (["ICICI"], [])
    with pytest.raises(PermissionDenied):
        await enrolling.enrol("HDFC", ravi="2")


@pytest.mark.parametrize("field", ["display_name", "contact"])
async def test_retiring_a_bank_erases_the_names_and_contacts_of_users_who_have_no_other_bank(gateway, field):
    await gateway.change("alice", **{field: "Alice Leaves"})
    await gateway.change("dave", **{field: "Dave Stays"})
    assert await retire(gateway, "ICICI") == []
    assert [getattr(user, field) for user in (await gateway.users()).values()] == ["", "", "Dave Stays", ""]


@pytest.mark.slow
async def test_money_on_a_later_page_of_accounts_prevents_the_retirement(services, monkeypatch):
    monkeypatch.setattr("nodes.gateway.services.member_banks.retirement.PAGE_SIZE", 1)
    bank = services.gateway.engine.banks.connections["ICICI"]
    bank.flush = AsyncMock()
    for minor, obstacles in (1, ["balances"]), (0, []):
        bank.balances = [
            {"account": "a@ICICI"},
            {"account": "b@ICICI", "posted_minor": minor},
            {"account": "c@ICICI"},
        ]
        assert await retire(services.gateway, "ICICI") == obstacles


@pytest.mark.slow
async def test_a_retirement_ends_nothing_in_a_dry_run_when_it_is_refused_or_at_another_bank(services, monkeypatch):
    monkeypatch.setattr("nodes.gateway.services.member_banks.retirement.PAGE_SIZE", 1)
    for bank in services.gateway.engine.banks.connections.values():
        bank.flush = AsyncMock()
    revoked, *active = [await services.grant() for _ in range(3)]
    await services.call("alice", "RevokeMandate", mandate_id=revoked)
    links = [
        await services.ask("alice", payee_account=f"alice@{bank}", amount_minor=5)
        for bank in ("HDFC", "HDFC", "ICICI")
    ]
    preview = await services.call("dave", "RetireBank", bank="HDFC", actor="dave", reason="why", dry_run=True)
    assert (preview.mandates, preview.payment_requests, preview.obstacles) == (2, 2, [])
    await services.order("alice", "Authorize", **payment())
    assert [await retire(services.gateway, bank) for bank in BANKS] == [["authorizations"], []]
    assert await services.active_mandates() == set(active)
    assert (await services.call("bob", "CheckLinks", links=links)).is_open == [True, True, False]
    assert await services.ask("alice", payee_account="", amount_minor=5)  # Only one of her accounts remains.


@pytest.mark.slow
async def test_debts_between_other_banks_do_not_prevent_the_retirement(gateway, enrolling):
    await enrolling.declare(BANKS | {"SBI": Bank("SBI")})
    gateway.engine.coordinator.opening.clear()
    await commit(gateway, transfer())
    assert await retire(gateway, "SBI", leave_balances=True) == []
