"""The banks' service: a bank acts only under its own name, and learns only of its own transactions."""

from unittest.mock import AsyncMock, Mock

import pytest
from msgspec import msgpack
from msgspec.structs import replace

from interbank.names import Identity, PeerKind
from interbank.v1 import registry_pb2 as pb
from nodes.bank_history import queries as queries
from nodes.core.coordinator import Request
from nodes.core.models import UNKNOWN_USER, AttemptKey, Reason, Transaction
from nodes.gateway.services.member_banks.registration import BankRegistrationService
from nodes.rpc.context import Caller, set_caller
from nodes.rpc.errors import InvalidArgument, PermissionDenied, Unavailable
from nodes.wire.codec import key_to_proto

PAYMENT = Transaction(bytes(16), "alice", "ICICI", "bob", "SBI", 1, "INR", "")


@pytest.fixture
def banks():
    return Mock()


@pytest.fixture
def service(gateway, banks):
    return BankRegistrationService(gateway.engine, gateway.audit, banks, Mock())


def call_as(bank):
    set_caller(Caller(Identity("payments.test", PeerKind.BANK, bank), f"thumbprint of {bank}", None))


async def register(service, caller, name, address):
    call_as(caller)
    return await service.RegisterBank(pb.RegisterBankRequest(name=name, address=address), None)


async def inquire(service, bank, epoch=2, payment_id=PAYMENT.payment_id):
    call_as(bank)
    request = pb.GetDecisionsRequest(transactions=[key_to_proto(AttemptKey(payment_id, "alice", epoch))])
    return list((await service.GetDecisions(request, None)).decisions.commits)


async def test_a_registration_is_stored_and_dialed(service, gateway, banks):
    assert (await register(service, "HDFC", "HDFC", "localhost:1")).epoch == 2
    assert await gateway.store.banks() == {"HDFC": "localhost:1"}
    banks.dial.assert_called_once_with("HDFC", "localhost:1")


@pytest.mark.parametrize(
    ("caller", "name", "address", "error"),
    [
        ("HDFC", "SBI", "localhost:1", PermissionDenied),
        ("AXIS", "AXIS", "localhost:1", PermissionDenied),
        ("HDFC", "HDFC", "localhost", InvalidArgument),
    ],
)
async def test_only_listed_banks_register_and_only_themselves(
    service, gateway, banks, caller, name, address, error
):
    with pytest.raises(error):
        await register(service, caller, name, address)
    assert (await gateway.store.banks(), banks.dial.called) == ({}, False)


async def test_an_unlisted_bank_and_an_invalid_key_are_rejected(service):
    with pytest.raises(PermissionDenied):
        await inquire(service, "AXIS")
    with pytest.raises(InvalidArgument):
        await inquire(service, "HDFC", payment_id=b"short")


async def test_a_payment_in_flight_between_other_banks_looks_like_an_unused_key(service, gateway):
    gateway.engine.begin([Request(PAYMENT, Mock())])
    assert await inquire(service, "SBI") == []
    assert await inquire(service, "HDFC") == await inquire(service, "HDFC", payment_id=b"u" * 16) == [False]
    assert await inquire(service, "HDFC", epoch=1) == [False], "it may have prepared an earlier attempt"


async def test_a_decided_payment_between_other_banks_looks_like_an_unused_key(service, gateway):
    await gateway.record(PAYMENT)
    assert await inquire(service, "SBI") == [True]
    assert await inquire(service, "HDFC") == await inquire(service, "HDFC", payment_id=b"u" * 16) == [False]


async def test_the_answer_to_an_inquiry_proves_the_chain_entry_of_its_decision(service, gateway):
    await gateway.suspend_commit_of(PAYMENT)
    call_as("SBI")
    request = pb.GetDecisionsRequest(transactions=[key_to_proto(AttemptKey(*PAYMENT.key, 2))])
    response = await gateway.after_commit(service.GetDecisions(request, None))
    assert response.proof == gateway.engine.divergence.proofs.issue(await gateway.store.chain_head())


async def test_any_bank_may_inquire_about_a_recovered_decline_whose_payee_is_unknown(service, gateway):
    await gateway.record(replace(PAYMENT, payee=UNKNOWN_USER, payee_bank="ICICI"), Reason.ABORTED_BY_BANK)
    assert await inquire(service, "SBI") == [False]


async def test_an_inquiry_during_a_suspended_commit_gets_the_decision_not_presumed_abort(service, gateway):
    await gateway.suspend_commit_of(PAYMENT)
    assert await gateway.after_commit(inquire(service, "SBI")) == [True]


@pytest.mark.parametrize(
    ("found", "error"), [(("it lacks a payment", None), PermissionDenied), (ConnectionError(), Unavailable)]
)
async def test_a_stale_or_unreachable_process_takes_the_address_only_of_a_bank_that_is_absent(
    service, gateway, banks, found, error
):
    connection = gateway.engine.banks.connections["HDFC"] = Mock(inspect=AsyncMock(side_effect=[found]))
    with pytest.raises(error):
        await register(service, "HDFC", "HDFC", "localhost:2")
    assert (await gateway.store.banks(), banks.dial.called) == ({}, False)
    connection.is_connected = False
    await register(service, "HDFC", "HDFC", "localhost:2")
    banks.dial.assert_called_once_with("HDFC", "localhost:2")


# -- a bank's history -------------------------------------------------------------


async def read_history(service, bank, query):
    call_as(bank)
    response = await service.ReadHistory(pb.ReadHistoryRequest(query=msgpack.encode(query)), None)
    return msgpack.decode(response.page, type=queries.HistoryPage)


async def test_a_history_contains_only_what_the_prepares_told_that_bank(service, gateway):
    private = dict.fromkeys(("memo", "end_to_end_id", "creditor_reference", "key_text", "api_key_id"), "private")
    await gateway.record(replace(PAYMENT, **private))
    await gateway.record(replace(PAYMENT, payment_id=b"1" * 16), Reason.USER_LIMIT_EXCEEDED)
    [decision] = (await read_history(service, "SBI", queries.ReadDecisions(0, 9))).decisions
    assert decision.transaction == PAYMENT
    assert not (await read_history(service, "HDFC", queries.ReadDecisions(0, 9))).decisions
    assert await read_history(service, "HDFC", queries.FindEntry(1, bytes(32))) == queries.HistoryPage()


async def test_a_history_does_not_reveal_whether_another_banks_payment_exists(gateway):
    query = queries.FindOutcomes([AttemptKey(*PAYMENT.key, 2)])
    before = await query.answer(gateway.store, "HDFC")
    await gateway.record(PAYMENT)
    assert await query.answer(gateway.store, "HDFC") == before


@pytest.mark.parametrize("query", [queries.ReadHead(), queries.FindOutcomes([AttemptKey(*PAYMENT.key, 2)])])
async def test_a_history_has_no_end_while_the_bank_is_connected_or_has_a_payment_in_flight(
    service, gateway, query
):
    gateway.engine.begin([Request(PAYMENT, Mock())])
    with pytest.raises(Unavailable):
        await read_history(service, "HDFC", query)
    gateway.engine.coordinator.disconnect("HDFC")
    gateway.engine.coordinator.disconnect("SBI")
    with pytest.raises(Unavailable):
        await read_history(service, "SBI", query)
    assert (await read_history(service, "HDFC", queries.ReadHead())).entry


@pytest.mark.parametrize(
    "query",
    [
        {"type": "Other"},
        queries.ReadDecisions(2**63, 2**63),
        queries.ReadAccounts("\0"),
        queries.FindOpens(["alice"] * (queries.LOOKUPS_PAGE + 1)),
        queries.FindOutcomes([AttemptKey(b"short", "alice", 1)]),
    ],
)
async def test_a_malformed_or_oversized_query_is_rejected(service, query):
    with pytest.raises(InvalidArgument):
        await read_history(service, "HDFC", query)
    with pytest.raises(PermissionDenied):
        await read_history(service, "AXIS", query)
