"""Payments of many callers, batched on one stream, for programs with an event loop.

A payment on its own is sent immediately. Payments requested while a message is being written go
out together in the next one: the busier the program, the larger the messages, and the cheaper
each payment. Each caller gets its own answer or error, as if it were alone.

When the stream breaks, unanswered payments are unknown: they may or may not have begun.
Payments not sent yet are unaffected and go out on the next stream; they fail only if the
gateway cannot be reached.
"""

import asyncio
from collections.abc import Awaitable, Callable
from copy import copy
from typing import Any, Self, TypeVar

import grpc
from google.protobuf.message import Message

from interbank.client import PAY_TIMEOUT_S
from interbank.connection import require_address
from interbank.errors import (
    ClientClosed,
    ClientError,
    InvalidRequest,
    NotStarted,
    OutcomeUnknown,
    Overloaded,
    TlsError,
    Unauthenticated,
    explain,
    explain_refused,
)
from interbank.fork_guard import note_use
from interbank.models import (
    Balances,
    Page,
    PaymentRequest,
    PaymentResult,
    PaymentView,
    SessionInfo,
    read_balances,
    read_page,
    read_payment,
    read_result,
    read_session,
    write_payment,
)
from interbank.names import Identity, PeerKind
from interbank.tls import Tls, dial, refresh_for_peer, reload_if_changed
from interbank.v1 import payment_pb2 as pb
from interbank.v1 import payment_pb2_grpc
from nodes.common.tasks import cancel_all, is_cancelled
from nodes.rpc.context import PAYMENT_ID_ECHOED_MAX, REQUEST_ID_KEY

_CALL_TIMEOUT_S = 5.0
_MESSAGE_ITEMS_MAX = 1024
_ITEM_BYTES_MAX = 2048
"""Several times the size of a valid payment; a larger one must not make its whole message fail."""
_SWEEP_EVERY_S = 0.1
_IDLE_S = 0.2
"""A stream idle for this long is released: the gateway has room for few, and a shop has a client for each
shopper. Opening another costs a lone caller little."""
_LAST_EVENTS_S = 0.01
"""gRPC keeps reporting events of a call for a moment after it was cancelled. If the event loop has ended by then,
the process's next loop prints a traceback."""
_LAST_ANSWERS_S = 0.7
"""How long a gateway whose certificate was revoked has to answer what is in flight."""
_NOT_BEGUN = (Unauthenticated, Overloaded)
"""Errors that end a stream before the gateway has accepted any of the payments left unanswered on it.

A revoked certificate is not among them: it ends the stream at once, whatever is in flight.
"""

Answer = TypeVar("Answer")
Stream = grpc.aio.StreamStreamCall[pb.PayManyRequest, pb.PayManyResponse]


class _Asked:
    """A payment from request to answer: its waiting callers and their deadline."""

    __slots__ = ("callers", "deadline", "is_sent", "message", "request")

    def __init__(self, request: PaymentRequest) -> None:
        self.request = request
        self.message = write_payment(request)
        self.callers: list[asyncio.Future[PaymentResult]] = []
        self.deadline = 0.0
        self.is_sent = False

    def settle(self, answer: PaymentResult | ClientError) -> None:
        """Give the answer to all waiting callers."""
        for caller in self.callers:
            if not caller.done():
                if isinstance(answer, ClientError):
                    # Each caller gets an error of its own, since raising one adds to its traceback.
                    caller.set_exception(copy(answer))
                else:
                    caller.set_result(answer)
        self.callers = []


class AsyncClient:
    """The gateway, called by many tasks of one user at once. All methods raise `ClientError`.

    `pay` never resends by itself, with one exception: payments that an expired login left unbegun. To log in
    again, the client keeps the password, in this object only.

    Use it on one event loop at a time. It can move to another once the first has ended, as after `asyncio.run`.
    """

    def __init__(self, address: str, tls: Tls) -> None:
        require_address(address)
        self._address = address
        self._tls = tls
        self._credentials = ("", "")
        self._metadata: list[tuple[str, str]] = []
        self._is_closed = False
        self._loop: asyncio.AbstractEventLoop | None = None

    def _join_loop(self) -> None:
        """Bind to the caller's event loop; whatever was in flight on a previous loop ended with that loop."""
        if self._is_closed:
            raise ClientClosed("this client was closed: make another")
        note_use()
        loop = asyncio.get_running_loop()
        if self._loop is loop:
            return
        if self._loop is not None and not self._loop.is_closed():
            raise ClientClosed(
                "this client is in use on another event loop: make another, or a `ThreadedClient` for all threads"
            )
        if self._loop is not None:
            # Drop these before opening another: gRPC releases ended loops only with its last channel.
            del self._channel, self._stub, self._streaming, self._stream
        self._loop = loop
        self._open(self._tls)
        self._is_fresh = False
        self._renewing = asyncio.Lock()
        self._asked: dict[str, _Asked] = {}
        self._waiting: list[_Asked] = []
        self._gathered = asyncio.Event()
        self._streaming: asyncio.Task[None] | None = None
        self._stream: Stream | None = None
        self._sweep: asyncio.TimerHandle | None = None

    def _open(self, tls: Tls) -> None:
        self._tls = tls
        self._channel = dial(self._address, tls, Identity(tls.identity.cluster, PeerKind.GATEWAY))
        self._stub = payment_pb2_grpc.PaymentServiceStub(self._channel)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Close the client; unanswered payments are unknown."""
        self._is_closed = True
        if self._loop is asyncio.get_running_loop():
            await self._end_stream()
            await self._channel.close()

    async def log_in(self, user: str, password: str) -> SessionInfo:
        """Log in, and log in again automatically whenever the login expires."""
        self._join_loop()
        await self._end_stream()
        # Payments requested from here on do not belong to the previous user: they wait for this login.
        self._credentials, self._metadata = (user, password), []
        return await self._renew()

    async def log_out(self) -> None:
        """End the login, here and at the gateway."""
        self._join_loop()
        await self._end_stream()
        # Forgotten first: a call that the ended login refuses would otherwise log in again.
        metadata, self._credentials, self._metadata = self._metadata, ("", ""), []
        await self._call(lambda: self._stub.Logout, pb.LogoutRequest(), metadata=metadata)

    async def pay(
        self, request: PaymentRequest, timeout_s: float = PAY_TIMEOUT_S, *, as_user: str = ""
    ) -> PaymentResult:
        """Pay, and wait for the outcome.

        After `OutcomeUnknown` or `Unavailable`, or if the call is cancelled, the payment may or may not have
        happened: send the same request again, with the same id. If ``as_user`` is given and another user is
        logged in, nothing is sent and `Unauthenticated` is raised.
        """
        self._join_loop()
        if as_user not in ("", self._credentials[0]):
            raise Unauthenticated(f"{as_user} is not logged in on this client")
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s  # raises for a non-number, so it comes before anything is queued
        asked = self._asked.get(request.payment_id)
        if asked is None:
            asked = self._ask(request)
        elif asked.request != request:
            # Not `IdUsed`, which is final: the other payment may come to nothing, or this one be sent by another
            # client.
            raise NotStarted(
                "this payment id is in flight for another payment: use a new id, or wait until it ends"
            )
        caller: asyncio.Future[PaymentResult] = loop.create_future()
        asked.callers.append(caller)
        asked.deadline = max(asked.deadline, deadline)
        if self._sweep is None:
            self._sweep = loop.call_later(_SWEEP_EVERY_S, self._give_up_late_ones)
        try:
            return await caller
        except asyncio.CancelledError:
            self._take_back(asked, caller)
            raise

    async def payment(self, payment_id: str, user: str = "", payer: str = "") -> PaymentView:
        """Return one payment, like `Client.payment`."""
        request = pb.GetPaymentRequest(payment_id=payment_id, user=user, payer=payer)
        return read_payment((await self._look(lambda: self._stub.GetPayment, request)).payment)

    async def payments(self, page_size: int = 20, page_token: str = "", user: str = "") -> Page:
        """Return a page of payments, like `Client.payments`."""
        request = pb.ListPaymentsRequest(page_size=page_size, page_token=page_token, user=user)
        return read_page(await self._look(lambda: self._stub.ListPayments, request))

    async def balances(self, bank: str = "", user: str = "") -> Balances:
        """Return the accounts, like `Client.balances`."""
        request = pb.GetBalanceRequest(bank=bank, user=user)
        return read_balances(await self._look(lambda: self._stub.GetBalance, request))

    # -- what waits -------------------------------------------------------------

    def _ask(self, request: PaymentRequest) -> _Asked:
        asked = _Asked(request)
        if asked.message.ByteSize() > _ITEM_BYTES_MAX:
            raise InvalidRequest(f"the payment has more than {_ITEM_BYTES_MAX} bytes", ())
        if len(request.payment_id) > PAYMENT_ID_ECHOED_MAX:  # its refusal would find no caller
            raise InvalidRequest("payment_id: must be a UUID", [("payment_id", "must be a UUID")])
        self._asked[request.payment_id] = asked
        self._waiting.append(asked)
        self._gathered.set()
        if self._streaming is None or self._streaming.done():
            self._streaming = asyncio.create_task(self._hold_streams())
        return asked

    def _take_back(self, asked: _Asked, caller: asyncio.Future[PaymentResult]) -> None:
        """Forget a cancelled caller, and its payment if nobody else waits for it and it was not sent."""
        if caller in asked.callers:
            asked.callers.remove(caller)
            if not asked.callers and not asked.is_sent:
                del self._asked[asked.request.payment_id]

    def _answer(self, payment_id: str, answer: PaymentResult | ClientError) -> None:
        asked = self._asked.pop(payment_id, None)
        if asked is not None:
            asked.settle(answer)

    def _give_up_late_ones(self) -> None:
        """Fail payments past their deadline.

        Those already sent are remembered, so that a late answer is not taken for another payment's.
        """
        loop = asyncio.get_running_loop()
        self._sweep = loop.call_later(_SWEEP_EVERY_S, self._give_up_late_ones) if self._asked else None
        self._leave_revoked()
        now = loop.time()
        for asked in [asked for asked in self._asked.values() if asked.deadline <= now]:
            asked.settle(OutcomeUnknown("the gateway did not answer in time"))
            if not asked.is_sent:
                del self._asked[asked.request.payment_id]

    # -- the stream -------------------------------------------------------------

    async def _hold_streams(self) -> None:
        """Open a stream as long as there is something to pay, and handle those that break."""
        while self._gathered.is_set():
            self._leave_revoked()
            # The channel is kept because it closes with its last reference, and others may switch to a new one.
            tls, metadata, _channel = self._tls, self._metadata, self._channel
            stream = self._stream = self._stub.PayMany(metadata=metadata)
            sending = asyncio.create_task(self._send(stream, tls))
            try:
                await self._receive(stream)
                if sending.done() and not self._has_sent():
                    continue  # the stream was idle; what came in the meantime goes out on the next
                error: ClientError = OutcomeUnknown("the gateway ended the stream")
            except grpc.aio.AioRpcError as failure:
                error = explain(failure)
            except asyncio.CancelledError:
                if is_cancelled():
                    stream.cancel()
                    await asyncio.sleep(_LAST_EVENTS_S)
                    raise
                error = TlsError("the gateway's certificate was revoked")
            finally:
                stream.cancel()
                self._stream = None
                await cancel_all(sending)
            is_renewed = isinstance(error, TlsError) and self._take_certificate(tls)
            if is_renewed and not self._has_sent():
                continue
            if isinstance(error, Unauthenticated) and self._credentials[0] and not self._is_fresh:
                await self._log_in_again(metadata)
            else:
                self._is_fresh = False
                self._fail(error)

    async def _send(self, stream: Stream, tls: Tls) -> None:
        """Once the stream is accepted, send what has queued up, message by message, as long as ``tls`` is in use.

        It waits because gRPC reports a write to a refused stream as an internal error and hides the refusal.
        """
        if not any(key == REQUEST_ID_KEY for key, _ in await stream.initial_metadata()):
            return
        while await self._is_in_use() and self._tls is tls:
            batch = [asked for asked in self._waiting[:_MESSAGE_ITEMS_MAX] if asked.callers]
            del self._waiting[:_MESSAGE_ITEMS_MAX]
            if not self._waiting:
                self._gathered.clear()
            for asked in batch:
                asked.is_sent = True
            if batch:
                await stream.write(pb.PayManyRequest(payments=[asked.message for asked in batch]))
        await stream.done_writing()

    async def _is_in_use(self) -> bool:
        """Wait until there is something to send; False once the stream is idle and nothing is unanswered."""
        while not self._gathered.is_set():
            try:
                async with asyncio.timeout(_IDLE_S):
                    await self._gathered.wait()
            except TimeoutError:
                if not self._asked:
                    return False
        return True

    def _has_sent(self) -> bool:
        """Tell whether any payment was sent and is still unanswered."""
        return any(asked.is_sent for asked in self._asked.values())

    async def _receive(self, stream: Stream) -> None:
        while isinstance(response := await stream.read(), pb.PayManyResponse):
            self._is_fresh = False
            for result in response.results:
                refused = explain_refused(result.error) if result.HasField("error") else None
                self._answer(result.payment_id, refused or read_result(result))

    def _fail(self, error: ClientError) -> None:
        """Fail the payments that a stream's end affects: those sent on it, or all queued ones if none was."""
        has_begun = self._has_sent()
        for payment_id, asked in list(self._asked.items()):
            if asked.is_sent and not isinstance(error, _NOT_BEGUN):
                self._answer(payment_id, OutcomeUnknown(f"the stream broke before the answer came: {error}"))
            elif asked.is_sent or not has_begun:
                self._answer(payment_id, error)
        self._waiting = list(self._asked.values())
        if not self._waiting:
            self._gathered.clear()

    async def _end_stream(self) -> None:
        # Repeated for a stream opened in the meantime: it would continue with the old login.
        while self._streaming is not None and not self._streaming.done():
            await cancel_all(self._streaming)
        # Its error refers to this client: the cycle would keep the connection open until garbage collection.
        self._streaming = None
        for payment_id in list(self._asked):
            self._answer(payment_id, OutcomeUnknown("the client was closed, or its login ended"))

    # -- logins -----------------------------------------------------------------

    def _leave_revoked(self) -> None:
        """Switch to a new channel if the gateway's certificate was revoked; cut the stream on the old one soon.

        The gateway itself has moved on to its next certificate, and answers what is in flight before that.
        """
        tls = refresh_for_peer(self._tls, Identity(self._tls.identity.cluster, PeerKind.GATEWAY))
        if tls is not self._tls:
            self._open(tls)
            if self._stream is not None:
                asyncio.get_running_loop().call_later(_LAST_ANSWERS_S, self._stream.cancel)

    def _take_certificate(self, failed: Tls) -> bool:
        """Switch to the certificate and authorities on disk; tell whether they differ from those that failed."""
        if self._tls is failed:
            tls = reload_if_changed(failed)
            if tls is None:
                return False
            self._open(tls)
        return True

    async def _look(self, find: Callable[[], Callable[..., Awaitable[Answer]]], request: Message) -> Answer:
        """Call what ``find`` returns; once more after renewing an expired login or a replaced certificate."""
        self._join_loop()
        tls, metadata, user = self._tls, self._metadata, self._credentials[0]
        try:
            return await self._call(find, request, metadata=metadata)
        except (Unauthenticated, TlsError) as error:
            if isinstance(error, TlsError) and not self._take_certificate(tls):
                raise
            await self._renew_once(metadata)
            if self._credentials[0] != user:
                raise  # the answer for another user is not for this caller
        return await self._call(find, request, metadata=self._metadata)

    async def _renew_once(self, over: list[tuple[str, str]]) -> None:
        """Log in again, unless the login ``over`` was already replaced, or nobody is logged in."""
        async with self._renewing:
            if self._metadata is over and self._credentials[0]:
                await self._renew()

    async def _renew(self) -> SessionInfo:
        credentials = user, password = self._credentials
        tls = self._tls
        try:
            request = pb.LoginRequest(user=user, password=password)
            answer = await self._call(lambda: self._stub.Login, request)
        except TlsError:
            if self._take_certificate(tls):
                return await self._renew()
            raise
        except Unauthenticated:
            if self._credentials == credentials:
                self._credentials = "", ""  # repeated attempts with them would lock the user out
            raise
        if self._credentials == credentials:  # else another user has logged in, or this one out
            self._metadata = [("authorization", f"Bearer {answer.token}")]
        return read_session(answer)

    async def _call(
        self, find: Callable[[], Callable[..., Awaitable[Answer]]], request: Message, **options: Any
    ) -> Answer:
        self._leave_revoked()
        # A channel closes with its last reference; other tasks may switch to a new one during this call.
        channel = self._channel
        try:
            return await find()(request, timeout=_CALL_TIMEOUT_S, **options)
        except grpc.aio.AioRpcError as error:
            raise explain(error) from error
        except grpc.aio.UsageError:
            self._join_loop()  # raises if the client was closed in the meantime
            raise
        except asyncio.CancelledError:
            if is_cancelled():
                raise
            raise OutcomeUnknown("the client was closed") from None
        finally:
            del channel

    async def _log_in_again(self, over: list[tuple[str, str]]) -> None:
        """Renew an expired login, and resend on the next stream what it left unbegun."""
        try:
            await self._renew_once(over)
        except ClientError as error:
            self._fail(error)
            return
        self._is_fresh = True
        self._asked = {payment_id: asked for payment_id, asked in self._asked.items() if asked.callers}
        self._waiting = list(self._asked.values())
        for asked in self._waiting:
            asked.is_sent = False
        if self._waiting:
            self._gathered.set()
