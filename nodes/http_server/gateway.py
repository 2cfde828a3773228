"""An asynchronous connection to the gateway that many callers share, each with a session of its own."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Literal

import grpc

from interbank.errors import from_rpc_error, unpack_detail
from interbank.names import Identity, PeerKind
from interbank.resolver import resolve
from interbank.tls import Tls, dial
from interbank.v1 import (
    account_pb2_grpc,
    admin_pb2_grpc,
    api_key_pb2_grpc,
    checkout_pb2_grpc,
    feed_pb2_grpc,
    file_pb2_grpc,
    oidc_pb2_grpc,
    operator_pb2_grpc,
    passkey_pb2,
    passkey_pb2_grpc,
    payment_pb2,
    payment_pb2_grpc,
    proposal_pb2,
    proposal_pb2_grpc,
    settlement_pb2_grpc,
    webhook_pb2_grpc,
)
from nodes.http_server.problems import Problem

_CALLS_PER_CHANNEL = 64
"""The gateway limits the streams of a connection, and gRPC would queue a payment behind as many watchers."""


class PasskeyPrompt(Problem):
    """The request must be repeated with the result of the WebAuthn ``ceremony``, whose ``options`` are JSON."""

    def __init__(self, ceremony: Literal["get", "create"], options: str) -> None:
        detail = "this needs your passkey, which works only in the console and with JavaScript switched on"
        super().__init__(428, "passkey_required", detail, ceremony=ceremony, options=options)


class Proposed(Exception):
    """An operator's call has not run, but waits for a second operator. This is not a `ClientError`."""

    def __init__(self, proposal: proposal_pb2.Proposal) -> None:
        super().__init__(proposal.id)
        self.proposal = proposal


class Stubs:
    """The gateway's services on one channel."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self.channel = channel
        self.payments = payment_pb2_grpc.PaymentServiceStub(channel)
        self.checkout = checkout_pb2_grpc.CheckoutServiceStub(channel)
        self.feed = feed_pb2_grpc.FeedServiceStub(channel)
        self.operator = operator_pb2_grpc.OperatorServiceStub(channel)
        self.accounts = account_pb2_grpc.AccountServiceStub(channel)
        self.admin = admin_pb2_grpc.AdminServiceStub(channel)
        self.api_keys = api_key_pb2_grpc.ApiKeyServiceStub(channel)
        self.api_key_admin = api_key_pb2_grpc.ApiKeyAdminServiceStub(channel)
        self.oidc = oidc_pb2_grpc.OidcServiceStub(channel)
        self.passkeys = passkey_pb2_grpc.PasskeyServiceStub(channel)
        self.settlement = settlement_pb2_grpc.SettlementServiceStub(channel)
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
    """A pool of channels to ``address``, which follows changes of DNS and of the certificate from ``get_tls``."""

    def __init__(self, address: str, get_tls: Callable[[], Tls]) -> None:
        self._address = address
        self._get_tls = get_tls
        self._dialed_with: object = None
        self._pool: list[Stubs] = []

    @contextmanager
    def connect(self) -> Iterator[Stubs]:
        """Provide the stubs for one call or stream. An error of gRPC becomes a `ClientError` or `Proposed`."""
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
        """Return whether the channel of ``stubs`` has the current certificate and addresses."""
        return (self._get_tls(), resolve(self._address)) == self._dialed_with and stubs in self._pool

    @contextmanager
    def borrow(self) -> Iterator[Stubs]:
        """Like `connect`, but with the errors of gRPC."""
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
