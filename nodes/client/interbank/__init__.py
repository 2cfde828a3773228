"""The client library: make payments from any Python program, exactly once.

In the folder of a cluster:

    from pathlib import Path
    from interbank import Client, PaymentRequest, PeerKind, TlsFiles, load_tls, new_payment_id

    ca, own = Path("certs/ca"), Path("certs/client")
    files = TlsFiles(ca / "ca.crt", own / "shell.crt", own / "shell.key", ca / "revoked.json")
    with Client("localhost:50052", load_tls(files, kind=PeerKind.CLIENT)) as client:
        client.log_in("alice", password)
        request = PaymentRequest(new_payment_id(), "alice@ICICI", "bob@HDFC", 100_000, "INR")
        save(request)                                    # before the first attempt
        result = client.pay(request)                     # committed, or declined with a reason

Idempotency. A payment's id is its idempotency key: the gateway answers a repeated request with the recorded
outcome. A `PaymentResult` is final. `Rejected` is final too, unless an earlier attempt is still unanswered. After
any other error the outcome may be unknown (`interbank.errors` has the table). Retry with the same id, or look the
payment up by id and payer. `NotFound` from a lookup is final only five minutes after the last attempt, because the
request may still be in flight. So store the request durably before you send it.

`Outbox` and `OutboxSender` do this for you. They save payments, send them in order and retry with back-off. Any
number of processes may share an outbox:

    outbox = Outbox(Path("outbox.db"))
    outbox.save("alice", request)
    ended = OutboxSender(outbox, client, "alice").deliver_all(until=threading.Event())

A batch job that is restarted must not save the same payments under new ids. Derive each id from the job, as in
`str(uuid.uuid5(uuid.NAMESPACE_URL, "salaries/2026-12/alice"))`, and `save` returns the existing item.

A session expires after an hour. Calls then raise `Unauthenticated` and start nothing. A shop that receives
payments logs in as itself. It must check more than the outcome, because anyone can pay any amount under any id:

    view = client.payment(request.payment_id, payer="alice")    # NotFound: not paid so far
    is_paid = view.outcome == "committed" and view.fulfills(request)

`AsyncClient` (for asyncio tasks) and `ThreadedClient` (for threads) batch concurrent payments on one stream, at
about a tenth of the cost of separate calls. They have the same outcomes and errors as `Client`. Each instance
serves one user. Once either has been used, gRPC does not work in forked processes and may abort them: start
processes with "spawn", or beforehand.

    async with AsyncClient("localhost:50052", tls) as client:
        await client.log_in("alice", password)           # renews the session when it expires
        results = await asyncio.gather(*map(client.pay, requests), return_exceptions=True)
"""

import importlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from interbank.async_client import AsyncClient
    from interbank.client import Client
    from interbank.errors import (
        ClientClosed,
        ClientError,
        DataLoss,
        IdempotencyConflict,
        InternalError,
        InvalidRequest,
        NotFound,
        NotStarted,
        OutcomeUnknown,
        Overloaded,
        PermissionDenied,
        Rejected,
        TlsError,
        Unauthenticated,
        Unavailable,
    )
    from interbank.models import (
        ActiveSession,
        Balance,
        Balances,
        Page,
        PaymentRequest,
        PaymentResult,
        PaymentView,
        SessionInfo,
        new_payment_id,
    )
    from interbank.names import PeerKind
    from interbank.outbox import CannotCancel, Outbox, OutboxError, OutboxItem, OutboxState
    from interbank.outbox_sender import DeliveryError, OutboxSender
    from interbank.threaded_client import ThreadedClient
    from interbank.tls import CertificateError, TlsFiles, load_tls

_MODULES = (
    "names",
    "tls",
    "errors",
    "models",
    "outbox",
    "client",
    "async_client",
    "threaded_client",
    "outbox_sender",
)

__all__ = [
    "ActiveSession",
    "AsyncClient",
    "Balance",
    "Balances",
    "CannotCancel",
    "CertificateError",
    "Client",
    "ClientClosed",
    "ClientError",
    "DataLoss",
    "DeliveryError",
    "IdempotencyConflict",
    "InternalError",
    "InvalidRequest",
    "NotFound",
    "NotStarted",
    "Outbox",
    "OutboxError",
    "OutboxItem",
    "OutboxSender",
    "OutboxState",
    "OutcomeUnknown",
    "Overloaded",
    "Page",
    "PaymentRequest",
    "PaymentResult",
    "PaymentView",
    "PeerKind",
    "PermissionDenied",
    "Rejected",
    "SessionInfo",
    "ThreadedClient",
    "TlsError",
    "TlsFiles",
    "Unauthenticated",
    "Unavailable",
    "load_tls",
    "new_payment_id",
]

__version__ = "0.1.0"
"""The version of the library and of the server. Both builds read it here."""


def __getattr__(name: str) -> object:
    # Imported on first use, so that `interbank.money` and `interbank.names` do not load gRPC.
    if name in __all__:
        for module in (importlib.import_module(f"interbank.{each}") for each in _MODULES):
            if hasattr(module, name):
                return getattr(module, name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
