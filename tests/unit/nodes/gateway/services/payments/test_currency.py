"""Every call reads a currency code by the same rule."""

from functools import partial
from uuid import uuid4

from nodes.core.models import Kind
from tests.support.gateway.calling import payment, refusal
from tests.support.gateway.engine import OPERATOR


async def test_a_currency_is_accepted_in_either_case_even_in_a_repeat_and_in_no_other_spelling(services):
    paid, held = [await services.order("alice", method, **payment()) for method in ("Pay", "Authorize")]
    deposit = {"kind": Kind.DEPOSIT, "account": "bob@HDFC", "actor": "dave", "memo": "cash"}
    for caller, method, fields in [
        ("alice", "Pay", payment()),
        ("alice", "Authorize", payment()),
        ("bob", "Refund", {"original_id": paid.transaction_id}),
        ("bob", "Capture", {"original_id": held.transaction_id}),
        ("bob", "Charge", {"mandate_id": await services.grant()}),
        ("bob", "CreatePaymentRequest", {}),
        (OPERATOR, "ChangeAccount", deposit),
    ]:
        key = {"request_id" if method == "CreatePaymentRequest" else "payment_id": str(uuid4())}
        send = partial(services.call, caller, method, **fields | key | {"amount_minor": 1})
        # In upper case, a dotless i becomes I.
        assert await refusal(send(currency="\u0131nr")) == "INVALID_ARGUMENT currency", method
        if caller == "bob":  # In the other calls, the banks compare the currency.
            assert await refusal(send(currency="kwd")) == "INVALID_ARGUMENT currency", method
        assert [(await send(currency=code)).replayed for code in ("inr", "INR", "Inr")] == [False, True, True]
