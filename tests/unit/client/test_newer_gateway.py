"""Both clients call a gateway whose responses have an unknown value in every enum field of the wire contract."""

import inspect
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing
from types import SimpleNamespace
from unittest.mock import Mock

import grpc
import pytest
from google.protobuf import descriptor_pool, message_factory

from interbank import AsyncClient, Client, OutcomeUnknown, PaymentOrder, async_connection, connection
from interbank.names import Identity, PeerKind
from interbank.operations import Stubs
from interbank.v1 import payment_pb2 as pb
from nodes.http_api import payments as http_payments

TLS = SimpleNamespace(identity=Identity("test", PeerKind.CLIENT), files=SimpleNamespace(revoked=None))
TERMS = "alice@ICICI", "bob@HDFC", "1", "INR"
ORDERS = {
    "Pay": lambda client: client.pay(*TERMS),
    "PayMany": lambda client: client.pay_many([PaymentOrder.create(*TERMS) for _ in range(2)]),
    "PayGroup": lambda client: client.pay_group([PaymentOrder.create(*TERMS) for _ in range(2)]),
    "Refund": lambda client: client.refund("key"),
    "Authorize": lambda client: client.authorize(*TERMS),
    "Capture": lambda client: client.capture("key"),
    "Void": lambda client: client.void("key"),
    "Approve": lambda client: client.approve("link", TERMS[0]),
    "Charge": lambda client: client.charge("id", amount_minor=1),
}
CALLS = ORDERS | {
    "Login": lambda client: client.login("alice", "password"),
    "ListSessions": lambda client: client.sessions(),
    "GetPayment": lambda client: client.payment("key"),
    "GetPaymentGroup": lambda client: client.get_payment_group("key"),
    "ListPayments": lambda client: client.history(),
    "LookUpPayee": lambda client: client.look_up_payee("bob@HDFC"),
    "GetBalance": lambda client: client.balances(),
    "CreateApiKey": lambda client: client.create_api_key("name", "read", password="password"),
    "ListApiKeys": lambda client: client.api_keys(),
    "RevokeApiKey": lambda client: client.revoke_api_key("id"),
    "CreatePaymentRequest": lambda client: client.create_payment_request(*TERMS[1:]),
    "GetPaymentRequest": lambda client: client.payment_request("key"),
    "ListPaymentRequests": lambda client: client.payment_requests(),
    "CancelPaymentRequest": lambda client: client.cancel_payment_request("key"),
    "GetCheckout": lambda client: client.checkout("link"),
    "GetOwnCheckout": lambda client: client.checkout("link", as_payer=True),
    "GetMandate": lambda client: client.mandate("id"),
    "ListMandates": lambda client: client.mandates(),
    "RevokeMandate": lambda client: client.revoke_mandate("id"),
    "ListEvents": lambda client: client.events(),
    "WatchEvents": lambda client: client.events(follow=True),
    "GetStatements": lambda client: client.statements(),
}
NOT_CALLED = {"WatchTill", "UndoSale", "WatchUserEvents", "FindOutcomes", "GetCurrentApiKey"}
"""The functions that decode the results of PayMany and ListApiKeys also decode those of the last two."""
NOT_SHOWN = {"interbank.v1.ListSessionsResponse.role"}
FOR_TRANSFERS = {"GetOwnCheckout": {"LookUpPayeeResponse"}, "Approve": {"Checkout", "MandateTerms"}}
SERVICES = [
    descriptor_pool.Default().FindServiceByName(f"interbank.v1.{type(stub).__name__.removesuffix('Stub')}")
    for name, stub in vars(Stubs(Mock())).items()
    if not name.startswith("_")
]
METHODS = {method.name: method for service in SERVICES for method in service.methods}


def enum_fields(message_type):
    for field in message_type.fields:
        if field.enum_type:
            yield field
        elif field.message_type:
            yield from enum_fields(field.message_type)


ENUMS = {field.enum_type.name for method in METHODS.values() for field in enum_fields(method.output_type)}
UNKNOWN = {name: number for number, name in enumerate(sorted(ENUMS), start=900)}


def fill(message_type, values):
    """Return the arguments for a message in which every enum field, at any depth, has its number in ``values``."""
    arguments = {}
    for field in message_type.fields:
        nested = field.message_type and fill(field.message_type, values)
        if value := values[field.enum_type.name] if field.enum_type else nested:
            arguments[field.name] = [value] if field.is_repeated else value
    return arguments


def handler(method, values):
    def respond(requests, context):
        context.send_initial_metadata([(connection.REQUEST_ID_KEY, "1")])
        for request in requests:
            arguments = fill(method.output_type, values)
            if method.name == "PayMany":
                [result], orders = arguments["results"], pb.PayManyRequest.FromString(request).payments
                arguments["results"] = [result | {"payment_id": order.payment_id} for order in orders]
            yield message_factory.GetMessageClass(method.output_type)(**arguments).SerializeToString()

    return grpc.stream_stream_rpc_method_handler(respond)  # on the wire, every call is a pair of streams


@pytest.fixture
def values():
    """Provide the number that the gateway sends for each enum. A test may change them."""
    return dict(UNKNOWN)


@pytest.fixture(params=[Client, AsyncClient])
async def client(request, values, monkeypatch):
    server = grpc.server(ThreadPoolExecutor(4))
    for service in SERVICES:
        handlers = {method.name: handler(method, values) for method in service.methods}
        server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(service.full_name, handlers)])
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    server.start()
    monkeypatch.setattr(connection, "dial_blocking", lambda *_, **__: grpc.insecure_channel(address))
    monkeypatch.setattr(async_connection, "dial", lambda *_: grpc.aio.insecure_channel(address))
    client = request.param(address, TLS, retry=False)
    yield client
    await first_answer(request.param.close, client)
    server.stop(0).wait()


async def first_answer(call, client):
    """Return the result of a call, its first item if it has several, or its `OutcomeUnknown`."""
    try:
        answer = call(client)
        if inspect.isawaitable(answer):
            answer = await answer
    except OutcomeUnknown as error:
        return error
    if inspect.isasyncgen(answer):
        async with aclosing(answer):
            return await anext(answer)
    return next(iter(answer)) if isinstance(answer, list) or inspect.isgenerator(answer) else answer


def test_every_rpc_that_returns_an_enum_is_called_here():
    assert {name for name, method in METHODS.items() if any(enum_fields(method.output_type))} == {
        *CALLS,
        *NOT_CALLED,
    }


async def test_an_unknown_value_of_any_enum_is_shown_by_its_number(client, values):
    values["Outcome"] = pb.OUTCOME_DECLINED
    for name, call in CALLS.items():
        shown = repr(await first_answer(call, client))
        for field in enum_fields(METHODS[name].output_type):
            if field.containing_type.name in FOR_TRANSFERS.get(name, ()):
                continue  # Only the console asks for the checkout of a transfer.
            if field.enum_type.name != "Outcome" and field.full_name not in NOT_SHOWN:
                assert f"_{UNKNOWN[field.enum_type.name]}'" in shown, (name, field.full_name)


async def test_an_unknown_outcome_is_neither_committed_nor_declined(client):
    for name, call in CALLS.items():
        answer = await first_answer(call, client)
        if name in ORDERS:
            assert isinstance(answer, OutcomeUnknown), name
            assert f"upgrade the client (money may have moved: retry payment {answer.payment_id}" in str(answer)
        elif any(field.enum_type.name == "Outcome" for field in enum_fields(METHODS[name].output_type)):
            assert "outcome='pending'" in repr(answer), name


def test_the_http_api_does_not_report_an_unknown_outcome_as_declined():
    payment = pb.Payment(outcome=UNKNOWN["Outcome"], direction=pb.DIRECTION_OUTGOING)
    with pytest.raises(OutcomeUnknown):
        http_payments._respond(payment, is_replayed=False)
