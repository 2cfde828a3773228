"""See `tests.support.gateway.action_examples`."""

from unittest.mock import AsyncMock

from interbank.v1 import bank_pb2
from interbank.v1.payment_pb2 import TRANSACTION_KIND_PAYMENT
from tests.support.gateway.action_examples import Example


async def hold_in_doubt(_, monkeypatch):
    hold = bank_pb2.BankTransaction(
        debit_account="bob", credit_account="@ICICI/INR", amount_minor=5, currency="INR"
    )
    hold.kind = TRANSACTION_KIND_PAYMENT
    monkeypatch.setattr("nodes.gateway.services.operations.actions.find_prepared", AsyncMock(return_value=hold))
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
