"""The client library: pay from any Python program, and never pay twice.

In the folder of a cluster:

    from pathlib import Path
    from interbank import Client, PaymentRequest, PeerKind, TlsFiles, load_tls, new_payment_id

    ca, own = Path("certs/ca"), Path("certs/client")
    files = TlsFiles(ca / "ca.crt", own / "shell.crt", own / "shell.key", ca / "revoked.json")
    with Client("localhost:50052", load_tls(files, kind=PeerKind.CLIENT)) as client:
        client.log_in("alice", password)
        request = PaymentRequest(new_payment_id(), "alice@ICICI", "bob@HDFC", 100_000, "INR")
        save(request)                                    # before the first send
        result = client.pay(request)                     # committed, or declined with a reason

There are three outcomes. `PaymentResult` means committed or declined, for good. `Rejected` is as good as
declined, unless an earlier send is still unanswered. Every other error leaves the outcome *unknown*: the
payment may or may not have happened. The caller then has one duty: send the same request again, with the same
id, or look the payment up by id and payer (others may have used the same id). `NotFound` from such a lookup is
final only five minutes after the last send, because the request may still be in transit. The request must
therefore be on disk before it is sent. `errors` lists every error that a call can raise, and which of them
mean that it has begun nothing.

`Outbox` and `OutboxSender` do exactly that: they save payments, send them in order, retry with increasing delays,
and report how each ended. Any number of processes may save, and any may deliver, each through a `Client` or a
`ThreadedClient`:

    outbox = Outbox(Path("outbox.db"))
    outbox.save("alice", request)
    ended = Delivery(outbox, client, "alice").deliver_all(until=threading.Event())

A batch job that is killed while it saves, and started again, must not save the same payments under new ids. So
derive each id from the job, such as `str(uuid.uuid5(uuid.NAMESPACE_URL, "salaries/2026-12/alice"))`: `save` then
finds what is there already.

A login expires after an hour. Calls then raise `Unauthenticated`, and nothing was begun. A shop that receives
payments logs in as itself. It must check more than the outcome, since anyone can pay any amount under any id:

    view = client.payment(request.payment_id, payer="alice")    # NotFound: not paid so far
    is_paid = view.outcome == "committed" and view.fulfills(request)

A program with many concurrent payments uses one of two other clients, which batch concurrent requests on one
stream: `AsyncClient` for tasks of an event loop, `ThreadedClient` for threads. A single payment is sent
immediately; among many, each costs a tenth of a separate call. Outcomes, errors and the caller's duty are the
same. Each client belongs to one user, so a program with many users needs one per user. After one of these two
was used, no client works in processes forked from that process, and gRPC may abort even a forked process that
makes no calls. Start such processes with "spawn", or earlier.

    async with AsyncClient("localhost:50052", tls) as client:
        await client.log_in("alice", password)           # logs in again by itself when the login expires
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
    from interbank.outbox import CannotCancel, Outbox, OutboxItem, OutboxState
    from interbank.outbox_sender import DeliveryError, OutboxSender
    from interbank.threaded_client import ThreadedClient
    from interbank.tls import CertificateError, TlsFiles, load_tls

_MODULES = (
    "interbank.async_client",
    "interbank.client",
    "interbank.outbox_sender",
    "interbank.errors",
    "interbank.outbox",
    "interbank.models",
    "interbank.threaded_client",
    "interbank.names",
    "interbank.tls",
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


def __getattr__(name: str) -> object:
    # Imported on first use, so that `interbank.money` and `interbank.names` do not load gRPC.
    if name in __all__:
        for module in map(importlib.import_module, _MODULES):
            if hasattr(module, name):
                return getattr(module, name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
