"""See `tests.support.gateway.action_examples`."""

from interbank.v1 import bank_pb2
from interbank.v1.payment_pb2 import TRANSACTION_KIND_PAYMENT
from nodes.wire.codec import key_to_proto
from tests.support.gateway.action_examples import Example


async def hold_in_doubt(_, monkeypatch):
    async def find_prepared(_engine, _bank, key):
        terms = {"debit_account": "bob", "credit_account": "@ICICI/INR", "amount_minor": 5, "currency": "INR"}
        return bank_pb2.BankTransaction(key=key_to_proto(key), kind=TRANSACTION_KIND_PAYMENT, **terms)

    monkeypatch.setattr("nodes.gateway.services.operations.in_doubt.find_prepared", find_prepared)
    return {}


EXAMPLES = {
    "ResolveInDoubt": Example(
        {"bank": "HDFC", "transaction": {"payment_id": "A" * 22, "payer": "bob", "epoch": 1}, "reason": "why"},
        {
            "bank": "ICICI",
            "transaction.payment_id": "B" * 21 + "A",
            "transaction.payer": "alice",
            "transaction.epoch": 2,
            "commit": True,
            "reason": "another",
        },
        prepare=hold_in_doubt,
    ),
}
