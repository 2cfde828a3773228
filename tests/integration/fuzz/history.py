"""What happens in each cluster before it is fuzzed. With empty databases, most requests would be NOT_FOUND."""

import random

from msgspec.structs import replace

from nodes.core.mandates import ENDS_AT_MAX_US
from nodes.core.models import AttemptKey, Kind, MandateTerms, Period, RequestTerms, Transaction
from nodes.core.payment_requests import SECRET_BYTES, approval_of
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

_ACCOUNTS = {"alice": ("alice", "ICICI"), "bob": ("bob", "HDFC")}
MANDATE_TERMS = MandateTerms(100, 5000, Period.MONTH, "UTC")


def _request(number: int, merchant: str, amount_minor: int, mandate: MandateTerms | None = None) -> Transaction:
    """Return a request that stays open. Those of bob have metadata that alice must never see."""
    accounts = *_ACCOUNTS[merchant], *_ACCOUNTS[merchant]
    return replace(
        Transaction(_number(number), *accounts, amount_minor, "INR", "tea", Kind.REQUEST),
        expires_at_us=ENDS_AT_MAX_US - 1,
        duration_s=60,
        request_terms=RequestTerms(
            merchant.encode().ljust(SECRET_BYTES), "", number % 2 == 1, "https://shop.example/done"
        ),
        mandate_terms=mandate,
        metadata=f'{{"note":"{SECRET.memo}"}}' if merchant == "bob" else "",
    )


_GRANTED = {"alice": _request(20, "bob", 0, MANDATE_TERMS), "bob": _request(22, "alice", 9, MANDATE_TERMS)}
GRANTS = [approval_of(request, _number(30), _ACCOUNTS[payer], now_us=0) for payer, request in _GRANTED.items()]
"""The mandate that alice has granted to bob, and the one that she has received from him."""
REQUESTS = [
    *_GRANTED.values(),
    *(_request(number, merchant, 7) for number in range(40, 44) for merchant in _ACCOUNTS),
    _request(44, "bob", 7, MANDATE_TERMS),
]

_TRANSACTIONS = [
    *(AttemptKey(*payment.key, 1) for payment in [*DECIDED, SECRET]),
    *(AttemptKey(*prepare.transaction.key, prepare.epoch) for prepare in IN_DOUBT),
]
IDS = [transaction.payment_id for transaction in _TRANSACTIONS]


def random_transaction(rng: random.Random) -> AttemptKey:
    """Return a transaction that some node has on record."""
    return rng.choice(_TRANSACTIONS)
