"""See `tests.support.gateway.action_examples`."""

from uuid import uuid4

from interbank.v1.payment_pb2 import TRANSACTION_KIND_WITHDRAWAL
from tests.support.gateway.action_examples import Example
from tests.support.gateway.calling import Services, payment
from tests.support.gateway.desk import DEPOSIT


async def pay(desk, _):
    services = Services(desk.enrolling)
    await desk.gateway.change("alice", accounts=[{"bank": "HDFC"}])
    await services.connect()
    services.consents = []
    return {"original_id": (await services.order("alice", "Pay", **payment())).transaction_id}


EXAMPLES = {
    "ReversePayment": Example(
        {"payment_id": str(uuid4()), "memo": "why"},
        {"payment_id": str(uuid4()), "memo": "another", "amount_minor": 1},
        {"original_id": str(uuid4())},
        pay,
    ),
    "ChangeAccount": Example(
        DEPOSIT,
        {
            "payment_id": str(uuid4()),
            "kind": TRANSACTION_KIND_WITHDRAWAL,
            "account": "bob@ICICI",
            "amount_minor": 50_001,
            "currency": "USD",
            "is_cash": True,
            "memo": "another",
        },
    ),
}
