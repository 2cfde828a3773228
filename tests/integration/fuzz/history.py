"""What happens in each cluster before it is fuzzed. With empty databases, most requests would be NOT_FOUND."""

import random

from nodes.core.models import AttemptKey, Transaction
from tests.support.prepares import make_prepare


def _number(number: int) -> bytes:
    return bytes([number]) * 16


DECIDED = [
    Transaction(_number(1), "alice", "ICICI", "bob", "HDFC", 100, "INR", "rent"),
    Transaction(_number(2), "alice", "ICICI", "nobody", "HDFC", 100, "INR", ""),
    Transaction(_number(3), "alice", "ICICI", "bob", "ICICI", 100, "INR", "within one bank"),
    Transaction(_number(4), "alice", "ICICI", "alice", "HDFC", 100, "INR", "between own accounts"),
    Transaction(_number(1), "bob", "HDFC", "alice", "ICICI", 7, "INR", "under an id of alice"),
]
SECRET = Transaction(_number(5), "bob", "HDFC", "alice", "ICICI", 7, "USD", "declined, so alice must never see it")
IN_DOUBT = [make_prepare(payment_id=_number(number), epoch=2) for number in range(6, 12)]
"""Held by both banks for an epoch that has not begun at the gateway, so that only an operator can resolve them."""

_TRANSACTIONS = [
    *(AttemptKey(*payment.key, 1) for payment in [*DECIDED, SECRET]),
    *(AttemptKey(*prepare.transaction.key, prepare.epoch) for prepare in IN_DOUBT),
]
IDS = [transaction.payment_id for transaction in _TRANSACTIONS]


def random_transaction(rng: random.Random) -> AttemptKey:
    """Return a transaction that some node has on record."""
    return rng.choice(_TRANSACTIONS)
