"""An asynchronous connection to the gateway, shared by many callers who each send their own credentials."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Literal, TypeVar

import grpc
from fastapi import Request

from interbank.errors import from_rpc_error, unpack_detail
from interbank.names import Identity, PeerKind
from interbank.resolver import resolve
from interbank.tls import Tls, dial
from interbank.v1 import (
    account_pb2_grpc,
    activation_pb2_grpc,
    admin_pb2_grpc,
    api_key_pb2_grpc,
    bank_statement_pb2_grpc,
    cash_pb2_grpc,
    checkout_pb2_grpc,
    feed_pb2_grpc,
    file_pb2_grpc,
    funding_pb2_grpc,
    oidc_pb2_grpc,
    operator_pb2_grpc,
    passkey_pb2,
    passkey_pb2_grpc,
    payment_pb2,
    payment_pb2_grpc,
    payout_pb2_grpc,
    proposal_pb2,
    proposal_pb2_grpc,
    reconciliation_pb2_grpc,
    settlement_pb2_grpc,
    webhook_pb2_grpc,
)
from nodes.common.tasks import cancel_all
from nodes.http_server.problems import Problem

_Response = TypeVar("_Response")

_CALLS_PER_CHANNEL = 64
"""The gateway limits the concurrent streams on a connection. Without this lower limit, gRPC would queue a payment
behind long-running event streams."""


class PasskeyPrompt(Problem):
    """Raised if the request must be repeated with the result of a WebAuthn ceremony.

    ``ceremony`` is the kind of ceremony, and ``options`` contains its options as JSON. A request that has
    already done a part of its work names the path that does the rest in ``resume_at``, and is repeated there.
    """

    def __init__(self, ceremony: Literal["get", "create"], options: str, resume_at: str = "") -> None:
        self.ceremony, self.options = ceremony, options
        detail = "this action requires your passkey, which works only in the console with JavaScript enabled"
        super().__init__(428, "passkey_required", detail, ceremony=ceremony, options=options, resume_at=resume_at)


class Proposed(Exception):
    """Raised if an operator's call was not executed because it is waiting for a second operator's approval.

    This is not a `ClientError`.
    """

    def __init__(self, proposal: proposal_pb2.Proposal) -> None:
        super().__init__(proposal.id)
        self.proposal = proposal


async def cancel_on_disconnect(request: Request, call: Awaitable[_Response]) -> _Response:
    """Await ``call``, but cancel it and raise `Problem` if the HTTP client leaves. Read the body first."""
    task = asyncio.ensure_future(call)

    async def wait_for_disconnect() -> None:
        while (await request.receive())["type"] != "http.disconnect":
            pass

    watcher = asyncio.create_task(wait_for_disconnect())
    try:
        await asyncio.wait([task, watcher], return_when=asyncio.FIRST_COMPLETED)
        if not task.done():
            raise Problem(408, "request_timeout", "the connection was closed before the response was ready")
        return task.result()
    finally:
        await cancel_all(task, watcher)


class Stubs:
    """The stubs for all of the gateway's services on one gRPC channel."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self.channel = channel
        self.payments = payment_pb2_grpc.PaymentServiceStub(channel)
        self.checkout = checkout_pb2_grpc.CheckoutServiceStub(channel)
        self.feed = feed_pb2_grpc.FeedServiceStub(channel)
        self.operator = operator_pb2_grpc.OperatorServiceStub(channel)
        self.accounts = account_pb2_grpc.AccountServiceStub(channel)
        self.cash = cash_pb2_grpc.CashServiceStub(channel)
        self.funding = funding_pb2_grpc.FundingServiceStub(channel)
        self.bank_statements = bank_statement_pb2_grpc.BankStatementServiceStub(channel)
        self.admin = admin_pb2_grpc.AdminServiceStub(channel)
        self.api_keys = api_key_pb2_grpc.ApiKeyServiceStub(channel)
        self.api_key_admin = api_key_pb2_grpc.ApiKeyAdminServiceStub(channel)
        self.oidc = oidc_pb2_grpc.OidcServiceStub(channel)
        self.activation = activation_pb2_grpc.ActivationServiceStub(channel)
        self.passkeys = passkey_pb2_grpc.PasskeyServiceStub(channel)
        self.settlement = settlement_pb2_grpc.SettlementServiceStub(channel)
        self.payouts = payout_pb2_grpc.PayoutServiceStub(channel)
        self.reconciliation = reconciliation_pb2_grpc.ReconciliationServiceStub(channel)
        self.proposals = proposal_pb2_grpc.ProposalServiceStub(channel)
        self.files = file_pb2_grpc.FileServiceStub(channel)
        self.webhooks = webhook_pb2_grpc.WebhookServiceStub(channel)
        # A stream of one request. With the stub's method, a write to a rejected stream would hide the rejection.
        self.pay_batch = channel.unary_stream(
            "/interbank.v1.PaymentService/PayMany",
            payment_pb2.PayManyRequest.SerializeToString,
            payment_pb2.PayManyResponse.FromString,
        )
        self.calls = 0


class Gateway:
    """A pool of gRPC channels to the gateway at ``address``.

    The pool opens new channels when the address resolves differently, or when ``get_tls`` returns a new
    certificate.
    """

    def __init__(self, address: str, get_tls: Callable[[], Tls]) -> None:
        self._address = address
        self._get_tls = get_tls
        self._dialed_with: object = None
        self._pool: list[Stubs] = []

    @contextmanager
    def connect(self) -> Iterator[Stubs]:
        """Provide the stubs for one call or stream.

        A gRPC error inside the block is raised as `ClientError`, `PasskeyPrompt` or `Proposed`.
        """
        try:
            with self.borrow() as stubs:
                yield stubs
        except grpc.RpcError as error:
            if challenge := unpack_detail(error, passkey_pb2.PasskeyChallenge):
                raise PasskeyPrompt("get", challenge.options) from None
            if proposal := unpack_detail(error, proposal_pb2.Proposal):
                raise Proposed(proposal) from None
            raise from_rpc_error(error) from None

    def is_current(self, stubs: Stubs) -> bool:
        """Return whether the channel of ``stubs`` uses the current certificate and addresses."""
        return (self._get_tls(), resolve(self._address)) == self._dialed_with and stubs in self._pool

    @contextmanager
    def borrow(self) -> Iterator[Stubs]:
        """Provide the stubs like `connect`, but let gRPC errors propagate unchanged."""
        tls = self._get_tls()
        if (current := (tls, resolve(self._address))) != self._dialed_with:
            self._dialed_with, self._pool = current, []  # an old channel ends with its last call
        stubs = next((each for each in self._pool if each.calls < _CALLS_PER_CHANNEL), None)
        if stubs is None:
            stubs = Stubs(dial(self._address, tls, Identity(tls.identity.cluster, PeerKind.GATEWAY)))
            self._pool.append(stubs)
        stubs.calls += 1
        try:
            yield stubs
        finally:
            stubs.calls -= 1

    async def aclose(self) -> None:
        """Close the channels, which cancels their calls."""
        await asyncio.gather(*(each.channel.close() for each in self._pool))
