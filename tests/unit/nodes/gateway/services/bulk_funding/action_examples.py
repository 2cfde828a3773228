"""See `tests.support.gateway.action_examples`."""

from interbank.v1.payment_pb2 import TRANSACTION_KIND_WITHDRAWAL
from tests.support.gateway.action_examples import Example, Refused
from tests.support.gateway.desk import DEPOSIT

EXAMPLES = {
    "RunBatch": Example(
        {
            "batch": {
                "kind": DEPOSIT["kind"],
                "key": "may",
                "rows": [{"account": "bob@HDFC", "amount_minor": 5, "reason": "why"}],
            }
        },
        {
            "batch.kind": TRANSACTION_KIND_WITHDRAWAL,
            "batch.key": "june",
            "batch.rows_are_new": True,
            "batch.rows.is_cash": True,
            "batch.rows.account": "bob@ICICI",
            "batch.rows.amount_minor": 6,
            "batch.rows.reason": "another",
            "batch.rows.row_id": "r1",
            "whole_balance_accounts": ["bob@HDFC"],
            "name": Refused("not the name of this key"),
        },
    ),
}
