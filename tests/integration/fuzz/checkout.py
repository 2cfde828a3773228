"""Valid requests of CheckoutService, and valid transactions of mandates, for the records of `history`."""

import random
import time
from collections.abc import Callable
from typing import Any

from google.protobuf.message import Message
from msgspec.structs import replace

from interbank.names import format_transaction_id, payment_id_from_key, transaction_id_from_key
from interbank.v1 import admin_pb2
from interbank.v1 import checkout_pb2 as pb
from nodes.core.mandates import charge_of, format_mandate_id, revocation_of, termination_of
from nodes.core.models import Transaction
from nodes.core.users.registry import Merchant
from nodes.core.validation import format_payment_id
from nodes.gateway.services.checkout.codec import checkout_to_proto
from tests.integration.fuzz import history

_GRANTED, _RECEIVED = history.GRANTS
PAID_REQUEST_ID = format_payment_id(_RECEIVED.original_id)
"""That of a request of alice, which bob has paid."""


def new_order(rng: random.Random, id_field: str = "payment_id") -> dict[str, Any]:
    """Return the fields for a new id, sometimes with metadata and with the key from which the id derives."""
    key = _new_key(rng)
    own = {"metadata": {"order": "17", "till": "é"}, "idempotency_key": key}
    return {id_field: payment_id_from_key(key), **rng.choice([{}, own])}


def request_id(rng: random.Random) -> str:
    """Return the id of a request of alice or of bob."""
    return format_payment_id(rng.choice(history.REQUESTS).payment_id)


def random_transaction(rng: random.Random) -> Transaction:
    """Return what a gateway may send to the bank of alice: a new mandate, a charge of hers, or its termination."""
    payment_id, now_us = rng.randbytes(16), time.time_ns() // 1000
    termination = termination_of(revocation_of(_GRANTED, "alice", now_us), now_us)
    grant = replace(_GRANTED, reference=(rng.randbytes(16), "bob"))
    charge = charge_of(_GRANTED, payment_id, rng.randint(1, 120), now_us)
    [chosen] = rng.choices([grant, charge, termination], [10, 10, 1])
    return replace(chosen, payment_id=payment_id)


def revoke_as_operator(rng: random.Random) -> Message:
    """Return an operator's request to revoke a mandate of alice."""
    return admin_pb2.RevokeUserMandateRequest(user="alice", mandate_id=_mandate_id(rng), actor="eve", reason="why")


def _new_key(rng: random.Random) -> str:
    return f"order {rng.getrandbits(64)}"


def _link(request: Transaction) -> str:
    return checkout_to_proto(request, pb.PAYMENT_REQUEST_STATUS_OPEN, Merchant("Shop"), "https://pay.example").url


def _mandate_id(rng: random.Random) -> str:
    return format_mandate_id(rng.choice(history.GRANTS).key)


def _create(rng: random.Random) -> Message:
    terms = pb.MandateTerms(
        per_charge_minor=5, per_period_minor=9, period=pb.PERIOD_WEEK, ends_at={"seconds": 2**33}
    )
    return pb.CreatePaymentRequestRequest(
        payee_account="alice@ICICI",
        amount_minor=7,
        currency="INR",
        description="tea",
        end_to_end_id="E2E-1",
        expires_in={"seconds": 60},
        is_manual_capture=rng.random() < 0.5,
        return_url="https://shop.example/done",
        payer=rng.choice(["", "bob"]),
        mandate=rng.choice([None, terms]),
        **({"request_id": request_id(rng)} if rng.random() < 0.2 else new_order(rng, "request_id")),
    )


def _list_requests(rng: random.Random) -> Message:
    token = rng.choice(["", transaction_id_from_key(request_id(rng), "alice")])
    status = rng.choice(pb.PaymentRequestStatus.values())
    return pb.ListPaymentRequestsRequest(page_size=2, page_token=token, user="alice", status=status)


def _approve(rng: random.Random) -> Message:
    request, key = rng.choice(history.REQUESTS), _new_key(rng)
    return pb.ApproveRequest(
        payment_id=payment_id_from_key(key),
        link=_link(request),
        payer_account=rng.choice(["alice@HDFC", "alice@ICICI"]),
        grants_mandate=request.mandate_terms is not None,
        idempotency_key=key,
    )


def _charge(rng: random.Random) -> Message:
    return pb.ChargeRequest(
        mandate_id=format_mandate_id((_RECEIVED if rng.random() < 0.9 else _GRANTED).key),
        amount_minor=rng.randint(1, 120),
        currency="INR",
        memo="March",
        end_to_end_id="E2E-1",
        **new_order(rng),
    )


def _list_mandates(rng: random.Random) -> Message:
    token = rng.choice(["", format_transaction_id(_RECEIVED.payment_id, "bob")])
    return pb.ListMandatesRequest(page_size=1, page_token=token, user="alice")


VALID: dict[str, Callable[[random.Random], Message]] = {
    "CreatePaymentRequest": _create,
    "GetPaymentRequest": lambda rng: pb.GetPaymentRequestRequest(request_id=request_id(rng), user="alice"),
    "ListPaymentRequests": _list_requests,
    "CancelPaymentRequest": lambda rng: pb.CancelPaymentRequestRequest(request_id=request_id(rng)),
    "UndoSale": lambda rng: pb.UndoSaleRequest(request_id=rng.choice([request_id(rng), PAID_REQUEST_ID])),
    "CheckLinks": lambda rng: pb.CheckLinksRequest(links=map(_link, rng.choices(history.REQUESTS, k=3))),
    "GetCheckout": lambda rng: pb.GetCheckoutRequest(link=_link(rng.choice(history.REQUESTS))),
    "GetOwnCheckout": lambda rng: pb.GetOwnCheckoutRequest(link=_link(rng.choice(history.REQUESTS))),
    "Approve": _approve,
    "Charge": _charge,
    "GetMandate": lambda rng: pb.GetMandateRequest(mandate_id=_mandate_id(rng), user="alice"),
    "ListMandates": _list_mandates,
    "RevokeMandate": lambda rng: pb.RevokeMandateRequest(mandate_id=_mandate_id(rng)),
}
"""By the name of the method. The caller is alice."""
