"""The client library: make payments from any Python program, exactly once.

    import interbank

    with interbank.Client("localhost:50052", certs="certs", name="shell") as client:
        client.login("alice", "alice123")
        payment = client.pay("alice@ICICI", "bob@HDFC", "1000.00", "INR", idempotency_key="order-1042")

``payment.outcome`` is "committed", or "declined" with a ``reason``. Both are final, though a gateway that loses
both its database and its log can forget a decline. An amount is a Decimal or text, or an integer given as
``amount_minor``.

Idempotency. A user pays once for each idempotency key, which is a UUID or any text: the gateway answers a repeated
request with the recorded outcome. Derive the key from what is paid for, so that a restarted program uses it again.

Errors. `Client.pay` renews the session and retries until its timeout. Every `ClientError` then has ``payment_id``
and ``may_have_moved``. If that is true, pay again with the same key, however late, to learn the outcome.
`NotFound` from `Client.payment` is final only five minutes after the last attempt, which may still arrive.

API keys. A server should keep no password: ``Client(..., api_key=key)`` replaces the login, and may do only what
the key's scopes allow. `Client.create_api_key` makes one.

Many payments. `Client.pay_many` sends batches, at about a tenth of the cost of separate calls. `AsyncClient` has
the same methods for asyncio, and also batches concurrent calls of `pay`.

    orders = [interbank.PaymentOrder.create(payer, payee, "9.50", "INR", idempotency_key=key) for ...]
    answers = client.pay_many(orders)                   # a PaymentResult or a ClientError for each

Files. `Client.pay_file` pays an ISO 20022 pain.001 or a CSV once, however often it is called, and reports on it.

Outages. An `Outbox` keeps payments on disk, and `OutboxSender` sends them in order until each has an outcome:

    outbox = interbank.Outbox("outbox.db")
    outbox.save("alice", order)
    ended = interbank.OutboxSender(outbox, client, "alice").deliver_all()

If the client's API key has ended or may not pay that much, it raises `DeliveryError`. The payments stay queued.

Refunds and authorizations. `Client.refund`, `authorize`, `capture` and `void` have keys and errors like `pay`.

Checkout. A merchant asks for money and gets a link, which the payer approves on the cluster's page. Such a
request is a `PaymentRequestView`.

    key = interbank.new_payment_id()                    # store it with the order first
    link = shop.create_payment_request("shop@HDFC", "499.00", "INR", idempotency_key=key).url
    is_paid = shop.payment_request(key).payment_state == "captured"

A request may also ask for a mandate (`MandateTerms`), under which the merchant can `Client.charge` the payer.

Ids. Every transaction has a ``transaction_id``, which is unique in the cluster. `Client.payment`, `refund`,
`capture` and `void` accept it. They also accept an idempotency key, which finds only what the caller has ordered.

Receiving. A payee learns of payments from `Client.events` or `Client.history`. It must check more than the
outcome: anyone can pay any amount with any reference, or only authorize it, which moves no money.
"""

import importlib
from typing import TYPE_CHECKING

from interbank.deprecation import current_name

if TYPE_CHECKING:
    from interbank.api_keys import ApiKey, NewApiKey
    from interbank.async_client import AsyncClient
    from interbank.camt053 import statements_to_camt053
    from interbank.checkout import Checkout, Mandate, MandateTerms, PaymentRequestView
    from interbank.client import Client
    from interbank.errors import (
        Cancelled,
        ClientClosed,
        ClientError,
        DataLoss,
        DeadlineExceeded,
        FailedPrecondition,
        IdempotencyConflict,
        Internal,
        InvalidArgument,
        NotFound,
        NotStarted,
        OutcomeUnknown,
        PermissionDenied,
        Rejected,
        ResourceExhausted,
        TlsError,
        Unauthenticated,
        Unavailable,
    )
    from interbank.feed import (
        Event,
        EventPage,
        Movement,
        Statement,
        StatementPart,
        StatementSummary,
        statements_to_csv,
    )
    from interbank.models import (
        ActiveSession,
        Balance,
        Balances,
        Page,
        PaymentOrder,
        PaymentRequest,
        PaymentResult,
        PaymentView,
        SessionInfo,
        TransactionResult,
        describe_reason,
        new_payment_id,
    )
    from interbank.outbox import CannotCancel, Outbox, OutboxError, OutboxItem, OutboxState
    from interbank.outbox_sender import DeliveryError, OutboxSender
    from interbank.payment_files import DuplicateFile, FileResult, InvalidFile, PaymentFile, read_payment_file
    from interbank.tls import CertificateError

_MODULES = (
    "tls",
    "errors",
    "models",
    "api_keys",
    "checkout",
    "feed",
    "camt053",
    "payment_files",
    "client",
    "async_client",
    "outbox",
    "outbox_sender",
)

__all__ = [
    "ActiveSession",
    "ApiKey",
    "AsyncClient",
    "Balance",
    "Balances",
    "Cancelled",
    "CannotCancel",
    "CertificateError",
    "Checkout",
    "Client",
    "ClientClosed",
    "ClientError",
    "DataLoss",
    "DeadlineExceeded",
    "DeliveryError",
    "DuplicateFile",
    "Event",
    "EventPage",
    "FailedPrecondition",
    "FileResult",
    "IdempotencyConflict",
    "Internal",
    "InvalidArgument",
    "InvalidFile",
    "Mandate",
    "MandateTerms",
    "Movement",
    "NewApiKey",
    "NotFound",
    "NotStarted",
    "Outbox",
    "OutboxError",
    "OutboxItem",
    "OutboxSender",
    "OutboxState",
    "OutcomeUnknown",
    "Page",
    "PaymentFile",
    "PaymentOrder",
    "PaymentRequest",  # deprecated
    "PaymentRequestView",
    "PaymentResult",
    "PaymentView",
    "PermissionDenied",
    "Rejected",
    "ResourceExhausted",
    "SessionInfo",
    "Statement",
    "StatementPart",
    "StatementSummary",
    "TlsError",
    "TransactionResult",
    "Unauthenticated",
    "Unavailable",
    "describe_reason",
    "new_payment_id",
    "read_payment_file",
    "statements_to_camt053",
    "statements_to_csv",
]

__version__ = "1.1.0"
"""The version of the library and of the server. Both builds read it here."""


def _load(name: str) -> object:
    name = current_name(name)
    # Imported on first use, so that `interbank.money` and `interbank.names` do not load gRPC.
    if name in __all__:
        for module in (importlib.import_module(f"interbank.{each}") for each in _MODULES):
            if hasattr(module, name):
                return getattr(module, name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


if not TYPE_CHECKING:  # a type checker would accept any misspelled name
    __getattr__ = _load
