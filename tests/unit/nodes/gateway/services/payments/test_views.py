"""What lists show about the later life of a payment or a request."""

from uuid import uuid4

import pytest

from interbank.v1 import checkout_pb2, payment_pb2
from tests.support.gateway.calling import approval, assert_fields, payment


@pytest.mark.slow
async def test_each_request_in_a_list_shows_what_was_captured_and_refunded(services):
    sales = [
        (False, [], "CAPTURED", 9, 0),
        (False, [("Refund", 2), ("Refund", 3)], "PARTIALLY_REFUNDED", 9, 5),
        (False, [("Refund", 9)], "REFUNDED", 9, 9),
        (True, [], "AUTHORIZED", 0, 0),
        (True, [("Void", None)], "VOIDED", 0, 0),
        (True, [("Capture", 6)], "CAPTURED", 6, 0),
        (True, [("Capture", 6), ("Refund", 6)], "REFUNDED", 6, 6),
    ]
    for is_manual, steps, *_ in reversed(sales):
        link = await services.ask(request_id=(key := str(uuid4())), amount_minor=9, is_manual_capture=is_manual)
        await services.order("alice", "Approve", **approval(link))
        for method, minor in steps:
            await services.order("bob", method, request_id=key, **({"amount_minor": minor} if minor else {}))
    listed = (await services.call("bob", "ListPaymentRequests")).payment_requests
    for request, (*_, state, captured, refunded) in zip(listed, sales, strict=True):
        assert checkout_pb2.PaymentState.Name(request.payment_state) == f"PAYMENT_STATE_{state}"
        assert_fields(request, authorized_minor=9, captured_minor=captured, refunded_minor=refunded)


@pytest.mark.slow
async def test_an_authorization_shows_how_it_ended_and_a_declined_one_has_no_state(services):
    voided, captured, declined = [
        (await services.order("alice", "Authorize", **payment(payee=payee))).transaction_id
        for payee in ("bob", "bob", "nobody")
    ]
    void = await services.order("bob", "Void", original_id=voided, memo="sold out")
    capture = await services.order("bob", "Capture", original_id=captured, amount_minor=4, memo="shipped")
    refund = await services.order("bob", "Refund", original_id=captured, amount_minor=1)
    assert (void.memo, capture.memo) == ("sold out", "shipped")
    shown = {
        key: (await services.call("alice", "GetPayment", payment_id=key)).payment
        for key in (voided, captured, declined)
    }
    assert_fields(
        shown[voided],
        authorization_state=payment_pb2.AUTHORIZATION_STATE_VOIDED,
        captured_minor=0,
        refunded_minor=0,
    )
    assert_fields(
        shown[captured],
        ended_by_transaction_id=capture.transaction_id,
        refund_transaction_ids=[refund.transaction_id],
        refund_ids=[refund.payment_id],
    )
    assert not shown[declined].authorization_state


@pytest.mark.slow
async def test_a_history_names_the_merchant_of_a_purchase_a_refund_a_top_up_and_a_decline(services):
    bought = await services.order("alice", "Pay", **payment())
    refund = await services.order("bob", "Refund", original_id=bought.transaction_id)
    top_up = await services.order("bob", "Pay", **payment("bob", "alice"))
    await services.gateway.change("alice", limits={"per_payment_minor": 1})
    declined = await services.order("alice", "Pay", **payment())
    assert declined.reason
    page = await services.call("alice", "ListPayments", include_merchant_names=True)
    assert page.merchant_names == {each.transaction_id: "Shop" for each in (bought, refund, top_up, declined)}
