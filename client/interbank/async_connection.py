"""The asyncio client's connection to the gateway, which reloads changed certificates and renews the session."""
# ruff: noqa: ASYNC109 - the timeout is the deadline of a gRPC call

import asyncio
import os
from collections.abc import Awaitable, Callable
from typing import Any

import grpc
from google.protobuf.message import Message

from interbank.async_operations import AsyncStubs
from interbank.connection import forbid_fork, trace_metadata
from interbank.deadlines import default_deadline_s
from interbank.errors import Cancelled, ClientClosed, TlsError, Unauthenticated, from_rpc_error
from interbank.models import SessionInfo
from interbank.names import Identity, PeerKind
from interbank.resolver import resolve
from interbank.session import Session, SessionState
from interbank.tls import Tls, dial, refresh_for_peer, reload_if_changed
from interbank.v1 import payment_pb2 as pb

_REVOCATION_GRACE_S = 0.7
"""How long a gateway whose certificate was revoked may still respond to the payments in flight."""

PaymentStream = grpc.aio.StreamStreamCall[pb.PayManyRequest, pb.PayManyResponse]


class AsyncConnection:
    """A gRPC channel and its stubs. `bind` creates them, and another task may replace them at any ``await``."""

    def __init__(self, address: str, tls: Tls, session: SessionState) -> None:
        self.address = address
        self.tls = tls
        self.is_closed = False
        self.loop: asyncio.AbstractEventLoop | None = None
        self.stream: PaymentStream | None = None
        """The batcher's stream, which is cancelled if the gateway's certificate is revoked."""
        self._session = session
        self._gateway = Identity(tls.identity.cluster, PeerKind.GATEWAY)

    def require_usable(self) -> asyncio.AbstractEventLoop:
        """Return the running event loop. Raises `ClientClosed` if the connection cannot be used on it."""
        if self.is_closed:
            raise ClientClosed("this client was closed: create a new one")
        forbid_fork(os.getpid())
        loop = asyncio.get_running_loop()
        if self.loop is not loop and self.loop is not None and not self.loop.is_closed():
            raise ClientClosed("this client is in use on another event loop: to share between threads, use Client")
        return loop

    def bind(self, loop: asyncio.AbstractEventLoop) -> None:
        """Open a channel on the running ``loop``, replacing any channel that belonged to a closed loop."""
        if self.loop is not None:
            # gRPC releases a closed loop only with the last channel, so these go before a new one is opened.
            del self.channel, self.stubs
        self.loop, self.stream = loop, None
        self.renewal_lock = asyncio.Lock()
        self._open(self.tls)

    def _open(self, tls: Tls) -> None:
        self.tls, self.target = tls, resolve(self.address)
        self.channel = dial(self.address, tls, self._gateway)
        self.stubs = AsyncStubs(self.channel)

    def refresh_channel(self) -> None:
        """Switch to a new channel if DNS has changed, or the gateway's certificate was revoked."""
        tls = refresh_for_peer(self.tls, self._gateway)
        if tls is not self.tls:
            self._open(tls)
            if self.stream is not None:
                asyncio.get_running_loop().call_later(_REVOCATION_GRACE_S, self.stream.cancel)
        elif self.target != resolve(self.address):
            self._open(tls)

    def reload_certificate(self, failed: Tls) -> bool:
        """Reload the certificate and the CAs from disk, and return whether they differ from ``failed``."""
        if self.tls is failed:
            tls = reload_if_changed(failed)
            if tls is None:
                return False
            self._open(tls)
        return True

    async def call[Response](
        self,
        get_method: Callable[[], Callable[..., Awaitable[Response]]],
        request: Message,
        timeout: float | None = None,
        **options: Any,
    ) -> Response:
        """Call the stub method that ``get_method`` returns for the current channel. Raises `ClientError`."""
        timeout = default_deadline_s(request) if timeout is None else timeout
        self.refresh_channel()
        channel = self.channel  # keeps it open if another task switches to a new one during the call
        if trace := trace_metadata():
            options["metadata"] = (*options.get("metadata", ()), *trace)
        try:
            return await get_method()(request, timeout=timeout, **options)
        except grpc.aio.AioRpcError as error:
            raise from_rpc_error(error, address=self.address) from error
        except grpc.aio.UsageError:
            self.require_usable()  # raises `ClientClosed` if that is the cause
            raise
        except asyncio.CancelledError:
            if is_task_cancelled():
                raise
            raise Cancelled("the client was closed") from None
        finally:
            del channel

    async def authenticate(self, request: pb.LoginRequest, previous: Session, *, renew: bool) -> SessionInfo:
        """Log in, and use the new session unless ``previous`` has been superseded by then."""
        tls = self.tls
        try:
            response = await self.call(lambda: self.stubs.payments.Login, request)
        except TlsError:
            if self.reload_certificate(tls):
                return await self.authenticate(request, previous, renew=renew)
            raise
        except Unauthenticated:
            if not request.new_password:
                self._session.reject_login(previous)
            raise
        return self._session.accept_login(previous, request, response, renew=renew)

    async def renew_session(self, expired: Session) -> None:
        """Log in again, unless another task has replaced the ``expired`` session or no password is kept."""
        async with self.renewal_lock:
            if (login := self._session.renewal(expired)) is not None:
                await self.authenticate(login, expired, renew=True)


def is_task_cancelled() -> bool:
    """Return whether the current task was cancelled, and not only the gRPC call that it awaits."""
    task = asyncio.current_task()
    return task is None or task.cancelling() > 0
