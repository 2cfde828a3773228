"""A till's code ends with the till, warns of a repeated payment, and is not offered by a blocked account."""

import asyncio
from uuid import uuid4

import pytest

from interbank.api_key_format import api_key_id
from interbank.v1 import checkout_pb2 as pb
from interbank.v1 import payment_pb2
from interbank.v1.feed_pb2 import WatchTillRequest
from nodes.common.tasks import cancel_all
from nodes.gateway.services.tills.codes import cancel_codes_of_ended_tills
from nodes.gateway.services.tills.view import read_till
from nodes.rpc.context import set_caller
from tests.support.gateway.calling import Passkeys, payment
from tests.support.gateway.engine import settle
from tests.support.gateway.tills import admit, ask, pair

CANCELLED, OPEN = pb.PAYMENT_REQUEST_STATUS_CANCELLED, pb.PAYMENT_REQUEST_STATUS_OPEN


@pytest.fixture
async def services(enrolling):
    return await Passkeys(enrolling).start()


async def leave(services, till):
    await services.call(await admit(services, till), "RevokeApiKey", id=api_key_id(till))


ENDINGS = {
    "unpaired": lambda services, till: services.call("alice", "RevokeApiKey", id=api_key_id(till)),
    "removed on the phone": leave,
    "new password": lambda services, _: services.call(
        "alice", "Login", user="alice", password="alice123", new_password="plover-quince-Xylem"
    ),
    "first passkey": lambda services, _: services.add_first(),
}


def approve(services, code, **fields):
    order = {"payment_id": str(uuid4()), "link": code.url, "payer_account": "bob@HDFC"}
    return services.call("bob", "Approve", **order | fields)


@pytest.mark.parametrize("end", ENDINGS.values(), ids=ENDINGS)
async def test_the_code_of_a_till_that_has_ended_cannot_be_paid(services, end):
    till = await pair(services, "Bar")
    code = (await ask(services, till, 7)).payment_request
    await end(services, till)
    assert (await services.call("bob", "GetCheckout", link=code.url)).checkout.status == CANCELLED
    assert (await approve(services, code)).payment.reason == payment_pb2.DECLINE_REASON_REQUEST_CANCELLED


@pytest.mark.parametrize("is_after_failover", [False, True])
async def test_only_the_codes_of_the_till_that_has_ended_are_cancelled(services, is_after_failover):
    tills = [await pair(services, "Bar"), await pair(services, "Door"), ""]
    codes = [(await ask(services, till, 7)).payment_request for till in tills]
    if is_after_failover:
        await leave(services, tills[0])
        await services.fail_over()
    job = asyncio.create_task(cancel_codes_of_ended_tills(services.gateway.engine, services.gateway.registry))
    await settle(services.gateway.engine)
    if not is_after_failover:
        await leave(services, tills[0])
    for _ in range(5):
        await settle(services.gateway.engine)
    await cancel_all(job)
    listed = (await services.call("alice", "ListPaymentRequests")).payment_requests
    statuses = {request.url: request.status for request in listed}
    assert [statuses[code.url] for code in codes] == [CANCELLED, OPEN, OPEN]


async def test_a_code_warns_of_an_equal_payment_only_if_asked_and_until_that_is_acknowledged(services):
    till = await pair(services, "Bar")
    paid = await services.order("bob", "Pay", **payment("bob", "alice", amount_minor=7))
    code = (await ask(services, till, 7)).payment_request
    warned = await approve(services, code, warns_of_duplicate=True)
    assert (warned.duplicate.payment_id, warned.HasField("payment")) == (paid.payment_id, False)
    order = {"payment_id": str(uuid4()), "warns_of_duplicate": True}
    assert (await approve(services, code, duplicate_id=paid.payment_id, **order)).HasField("payment")
    assert (await approve(services, code, **order)).replayed
    assert (await approve(services, (await ask(services, till, 7)).payment_request)).HasField("payment")


async def test_neither_a_refunded_payment_nor_a_named_order_causes_a_warning(services):
    paid = await services.order("bob", "Pay", **payment("bob", "alice", amount_minor=7))
    await services.order("alice", "Refund", original_id=paid.transaction_id)
    code = (await ask(services, "", 7)).payment_request
    assert (await approve(services, code, warns_of_duplicate=True)).HasField("payment")
    named = pb.PaymentRequest(url=await services.ask("alice", amount_minor=7, end_to_end_id="order-2"))
    assert (await approve(services, named, warns_of_duplicate=True)).HasField("payment")


async def test_a_till_knows_while_its_stalls_account_is_frozen(services):
    till = await admit(services, await pair(services, "Bar"))

    async def change_and_read(kind):
        change = {"kind": f"TRANSACTION_KIND_{kind}", "account": "alice@HDFC", "memo": "Test"}
        await services.order("dave", "ChangeAccount", currency="INR", **change)
        set_caller(till)
        query = WatchTillRequest(sale_only=True)
        return (await read_till(services.gateway.engine, None, {}, "", till.principal, query)).blocked_banks

    assert [await change_and_read(kind) for kind in ("FREEZE", "UNFREEZE", "CLOSE")] == [["HDFC"], [], ["HDFC"]]
