"""The asyncio client, which batches concurrent payments on one `PayMany` stream.

A single payment is sent immediately. Payments requested while a message is being written form the next message,
so batches grow with the load. Each caller gets its own result or error.

If the stream breaks, the outcome of the payments in flight is unknown. Queued payments are sent on the next
stream, and fail only if the gateway cannot be reached.
"""
# ruff: noqa: ASYNC109 - unlike cancellation, a timeout reports whether money may have moved

import asyncio
import os
import time
from bisect import bisect_right
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import ExitStack, aclosing, suppress
from datetime import date, timedelta
from decimal import Decimal
from itertools import accumulate
from traceback import clear_frames
from typing import Any, Self
from uuid import UUID

import grpc
from google.protobuf.message import Message
from tenacity import AsyncRetrying

from interbank.client import password_change
from interbank.connection import (
    ATTEMPT_TIMEOUT_S,
    BATCH_MAX,
    CALL_TIMEOUT_S,
    PAY_TIMEOUT_S,
    REQUEST_BYTES_MAX,
    REQUEST_ID_KEY,
    Response,
    forbid_fork,
    join_addresses,
    trace_metadata,
)
from interbank.errors import (
    STREAM_REJECTIONS,
    Cancelled,
    ClientClosed,
    ClientError,
    DeadlineExceeded,
    NotStarted,
    OutcomeUnknown,
    TlsError,
    Unauthenticated,
    Unavailable,
    from_rpc_error,
)
from interbank.feed import STATEMENT_TIMEOUT_S, Event, EventPage, Statement, Subscription, statements_from_proto
from interbank.file_payer import FilePayer, FileSource, OnProgress
from interbank.models import (
    HISTORY_PAGE_SIZE,
    ActiveSession,
    Balances,
    Page,
    PaymentRequest,
    PaymentResult,
    PaymentView,
    SessionInfo,
    TransactionRequest,
    TransactionResult,
    answer_from_proto,
    authorization_request,
    batched_size,
    followup_request,
    parse_key,
)
from interbank.names import Identity, PeerKind, fold_user
from interbank.payment_files import FileResult
from interbank.resolver import resolve
from interbank.retry import Answer, Attempts, Request, Result, login_errors, policy, seconds, split_batches, unwrap
from interbank.tls import PathLike, Pem, Tls, dial, load_client_tls, refresh_for_peer, reload_if_changed
from interbank.v1 import feed_pb2, feed_pb2_grpc, file_pb2_grpc, payment_pb2_grpc
from interbank.v1 import payment_pb2 as pb

_EXPIRY_INTERVAL_S = 0.1
_IDLE_S = 0.2
"""An idle stream is closed after this time: the gateway allows few, and a shop has a client for each shopper."""
_CANCEL_GRACE_S = 0.01
"""gRPC delivers events of a cancelled call for a moment. If its loop has ended, the next prints a traceback."""
_REVOCATION_GRACE_S = 0.7
"""How long a gateway whose certificate was revoked may still respond to the payments in flight."""

_Stream = grpc.aio.StreamStreamCall[pb.PayManyRequest, pb.PayManyResponse]
_Metadata = list[tuple[str, str]]


class _PendingCall:
    """A payment without a result yet, and the callers that wait for it."""

    __slots__ = ("callers", "deadline", "is_sent", "message", "request", "size")

    def __init__(self, request: PaymentRequest) -> None:
        self.request = request
        self.message = request.to_proto()
        self.size = batched_size(self.message)
        self.callers: list[asyncio.Future[PaymentResult]] = []
        self.deadline = 0.0
        self.is_sent = False

    def resolve(self, result: PaymentResult | ClientError) -> None:
        for caller in self.callers:
            if not caller.done():
                if isinstance(result, ClientError):
                    caller.set_exception(result.for_payment(self.request.payment_id))
                else:
                    caller.set_result(result)
        self.callers = []


class AsyncClient:
    """`Client` for asyncio, with the same arguments, methods and errors. It batches concurrent payments.

    If a task is cancelled while it pays, the payment may have happened: repeat it with the same idempotency key.

    Use it on one event loop at a time. It can move to another once the first has ended, as after `asyncio.run`.
    Once it has been used, no client works in a process forked from this one.
    """

    def __init__(  # noqa: PLR0913 - keyword arguments
        self,
        address: str | Sequence[str],
        certs: PathLike | Tls | None = None,
        name: str | None = None,
        *,
        ca: Pem | None = None,
        certificate: Pem | None = None,
        key: Pem | None = None,
        revoked: PathLike | None = None,
        retry: bool = True,
    ) -> None:
        self._address = join_addresses(address)
        self._tls = load_client_tls(certs, name, (ca, certificate, key), revoked)
        self._gateway = Identity(self._tls.identity.cluster, PeerKind.GATEWAY)
        self._retry = retry
        self._unknown: set[str] = set()
        self._credentials = ("", "")
        self._metadata: _Metadata = []
        self._is_closed = False
        self._loop: asyncio.AbstractEventLoop | None = None

    def _bind_loop(self) -> asyncio.AbstractEventLoop:
        """Bind to the running event loop and return it. Calls on a previous loop ended with that loop."""
        if self._is_closed:
            raise ClientClosed("this client was closed: create a new one")
        forbid_fork(os.getpid())
        loop = asyncio.get_running_loop()
        if self._loop is loop:
            return loop
        if self._loop is not None:
            if not self._loop.is_closed():
                raise ClientClosed("this client is in use on another event loop: threads can share a Client")
            # gRPC releases a closed loop only with the last channel, so these go before a new one is opened.
            del self._channel, self._stub, self._feed, self._stream_task, self._stream
        self._loop = loop
        self._open(self._tls)
        self._is_session_untried = False
        self._renewal_lock = asyncio.Lock()
        self._pending: dict[str, _PendingCall] = {}
        self._queue: list[_PendingCall] = []
        self._has_queued = asyncio.Event()
        self._stream_task: asyncio.Task[None] | None = None
        self._stream: _Stream | None = None
        self._expiry_timer: asyncio.TimerHandle | None = None
        return loop

    def _open(self, tls: Tls) -> None:
        self._tls, self._target = tls, resolve(self._address)
        self._channel = dial(self._address, tls, self._gateway)
        self._stub = payment_pb2_grpc.PaymentServiceStub(self._channel)
        self._feed = feed_pb2_grpc.FeedServiceStub(self._channel)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Close the client. Unanswered payments fail with `OutcomeUnknown`."""
        self._is_closed = True
        if self._loop is asyncio.get_running_loop():
            await self._close_stream()
            await self._channel.close()

    async def login(self, user: str, password: str, *, renew: bool = True) -> SessionInfo:
        """Start a session, like `Client.login`."""
        self._bind_loop()
        await self._close_stream()
        # Payments requested from now on must not use the previous session. They wait for this one.
        self._credentials, self._metadata = (fold_user(user), password if renew else ""), []
        request = pb.LoginRequest(user=user, password=password)
        return await self._retrying(login_errors(self._address))(self._authenticate, request, self._credentials)

    async def logout(self, *, everywhere: bool = False) -> None:
        """End this session or all of the user's, like `Client.logout`."""
        self._bind_loop()
        if everywhere:
            await self.sessions()  # renews an expired session, which could not end the others
        await self._close_stream()
        # Forget the password first, or a call rejected for the ended session would log in again.
        metadata, self._credentials = self._metadata, (self._credentials[0], "")
        request = pb.LogoutRequest(everywhere=everywhere)
        with suppress(*() if everywhere else (Unauthenticated,)):  # it has ended already
            await self._retrying()(self._call, lambda: self._stub.Logout, request, metadata=metadata)
        if self._metadata is metadata:
            self._credentials, self._metadata = ("", ""), []

    async def change_password(self, password: str, new_password: str) -> SessionInfo:
        """Change the password of the logged-in user, like `Client.change_password`."""
        self._bind_loop()
        request = password_change(self._credentials[0], password, new_password)
        async with self._renewal_lock:  # a renewal would try the old password
            return await self._authenticate(request, self._credentials)

    async def sessions(self) -> tuple[ActiveSession, ...]:
        """Return the user's active sessions, newest first."""
        response = await self._query(lambda: self._stub.ListSessions, pb.ListSessionsRequest())
        return tuple(map(ActiveSession.from_proto, response.sessions))

    async def pay(  # noqa: PLR0913 - keyword arguments
        self,
        payer: str,
        payee: str,
        amount: Decimal | str | None = None,
        currency: str = "",
        *,
        amount_minor: int | None = None,
        idempotency_key: UUID | str | None = None,
        memo: str = "",
        end_to_end_id: str = "",
        creditor_reference: str = "",
        timeout: float | None = PAY_TIMEOUT_S,
    ) -> PaymentResult:
        """Make a payment and return its outcome, like `Client.pay`."""
        request = PaymentRequest.create(
            payer, payee, amount, currency, amount_minor=amount_minor, idempotency_key=idempotency_key, memo=memo,
            end_to_end_id=end_to_end_id, creditor_reference=creditor_reference,
        )  # fmt: skip
        is_sampled = any(traceparent.endswith("1") for _, traceparent in trace_metadata())
        send = self._send_alone if is_sampled else self.send
        return unwrap(await self._settle(send, request, seconds(timeout), self._credentials[0]))

    async def pay_many(
        self, requests: Iterable[PaymentRequest], *, timeout: float | None = PAY_TIMEOUT_S
    ) -> list[PaymentResult | ClientError]:
        """Make payments, and return the result or the error of each in order, like `Client.pay_many`."""
        user = self._credentials[0]
        answers: list[Answer] = []
        for batch in split_batches(requests):
            if isinstance(batch, ClientError):
                answers.append(batch)
            else:
                calls = (self._settle(self.send, each, seconds(timeout), user) for each in batch)
                answers += await asyncio.gather(*calls)
        return answers

    async def pay_file(
        self,
        source: FileSource,
        key: str = "",
        *,
        dry_run: bool = False,
        force: bool = False,
        progress: OnProgress | None = None,
        timeout: float | None = PAY_TIMEOUT_S,
    ) -> FileResult:
        """Pay a pain.001 or a CSV, like `Client.pay_file`. The file is read in a thread."""
        user = self._credentials[0]

        async def call(name: str, request: Message) -> Any:
            return await self._authorized(
                lambda: getattr(file_pb2_grpc.FileServiceStub(self._channel), name), request, user
            )

        def send(batch: list[PaymentRequest]) -> Awaitable[list[Answer]]:
            return asyncio.gather(*(self._attempt(self.send, each, ATTEMPT_TIMEOUT_S, user) for each in batch))

        payer = FilePayer(user, call, send, asyncio.sleep, asyncio.to_thread, timeout)
        return await payer.pay(source, key, dry_run=dry_run, force=force, progress=progress)

    async def send(
        self, request: PaymentRequest, timeout: float | None = ATTEMPT_TIMEOUT_S, *, as_user: str = ""
    ) -> PaymentResult:
        """Make one attempt at a payment, like `Client.send`."""
        try:
            loop = self._bind_loop()
            if as_user not in ("", self._credentials[0]):
                raise Unauthenticated(f"{as_user} is not logged in on this client")
            deadline = loop.time() + seconds(timeout)  # may raise TypeError, so it precedes queuing
            pending = self._pending.get(request.payment_id)
            if pending is None:
                pending = self._enqueue(request)
            elif pending.request != request:
                # `IdempotencyConflict` would be final, but the other payment may never start.
                raise NotStarted("this id is in flight for another payment: use a new id, or wait until it ends")
        except ClientError as error:
            error.payment_id = request.payment_id
            raise
        caller: asyncio.Future[PaymentResult] = loop.create_future()
        pending.callers.append(caller)
        pending.deadline = max(pending.deadline, deadline)
        if self._expiry_timer is None:
            self._expiry_timer = loop.call_later(_EXPIRY_INTERVAL_S, self._expire_pending)
        try:
            return await caller
        except asyncio.CancelledError:
            if caller in pending.callers:
                pending.callers.remove(caller)
                if not pending.callers and not pending.is_sent:
                    del self._pending[request.payment_id]
            raise

    async def refund(  # noqa: PLR0913 - keyword arguments
        self,
        payment: UUID | str,
        amount: Decimal | str | None = None,
        currency: str = "",
        *,
        amount_minor: int | None = None,
        payer: str = "",
        idempotency_key: UUID | str | None = None,
        memo: str = "",
        timeout: float | None = PAY_TIMEOUT_S,
    ) -> TransactionResult:
        """Return all or a part of a payment, like `Client.refund`."""
        part = amount, amount_minor, currency
        request = followup_request("Refund", (payment, payer), idempotency_key, memo, part)
        return await self._transact(request, timeout)

    async def authorize(  # noqa: PLR0913 - keyword arguments
        self,
        payer: str,
        payee: str,
        amount: Decimal | str | None = None,
        currency: str = "",
        *,
        amount_minor: int | None = None,
        duration: timedelta | None = None,
        idempotency_key: UUID | str | None = None,
        memo: str = "",
        timeout: float | None = PAY_TIMEOUT_S,
    ) -> TransactionResult:
        """Reserve an amount for a payee, like `Client.authorize`."""
        request = PaymentRequest.create(
            payer, payee, amount, currency, amount_minor=amount_minor, idempotency_key=idempotency_key, memo=memo
        )
        return await self._transact(authorization_request(request, duration), timeout)

    async def capture(  # noqa: PLR0913 - keyword arguments
        self,
        authorization: UUID | str,
        amount: Decimal | str | None = None,
        currency: str = "",
        *,
        amount_minor: int | None = None,
        payer: str = "",
        idempotency_key: UUID | str | None = None,
        memo: str = "",
        timeout: float | None = PAY_TIMEOUT_S,
    ) -> TransactionResult:
        """Take all or a part of an authorization, like `Client.capture`."""
        part = amount, amount_minor, currency
        request = followup_request("Capture", (authorization, payer), idempotency_key, memo, part)
        return await self._transact(request, timeout)

    async def void(
        self,
        authorization: UUID | str,
        *,
        payer: str = "",
        idempotency_key: UUID | str | None = None,
        memo: str = "",
        timeout: float | None = PAY_TIMEOUT_S,
    ) -> TransactionResult:
        """Release an authorization, like `Client.void`."""
        request = followup_request("Void", (authorization, payer), idempotency_key, memo)
        return await self._transact(request, timeout)

    async def payment(self, key: UUID | str, user: str = "", payer: str = "") -> PaymentView:
        """Return the payment with this idempotency key or id, like `Client.payment`."""
        request = pb.GetPaymentRequest(payment_id=parse_key(key), user=user, payer=payer)
        return PaymentView.from_proto((await self._query(lambda: self._stub.GetPayment, request)).payment)

    async def history(self, user: str = "") -> AsyncIterator[PaymentView]:
        """Iterate over all payments with ``async for``, like `Client.history`."""
        token = None
        while token != "":
            page = await self.history_page(HISTORY_PAGE_SIZE, token or "", user)
            for view in page.payments:
                yield view
            token = page.next_page_token

    async def history_page(self, page_size: int = 20, page_token: str = "", user: str = "") -> Page:
        """Return one page of `history`, like `Client.history_page`."""
        request = pb.ListPaymentsRequest(page_size=page_size, page_token=page_token, user=user)
        return Page.from_proto(await self._query(lambda: self._stub.ListPayments, request))

    async def balances(self, bank: str = "", user: str = "") -> Balances:
        """Return balances, like `Client.balances`."""
        request = pb.GetBalanceRequest(bank=bank, user=user)
        return Balances.from_proto(await self._query(lambda: self._stub.GetBalance, request))

    # Events and statements

    async def events(
        self, after: str = "", *, follow: bool = False, timeout: float | None = None, user: str = ""
    ) -> AsyncGenerator[Event, None]:
        """Iterate over the events after a cursor with ``async for``, like `Client.events`."""
        if follow:
            async with aclosing(self._follow(Subscription(after, user, timeout, retry=self._retry))) as events:
                async for event in events:
                    yield event
            return
        page = EventPage((), after, has_more=True)
        while page.has_more:
            page = await self.events_page(page.cursor, HISTORY_PAGE_SIZE, user)
            for event in page.events:
                yield event

    async def events_page(self, after: str = "", page_size: int = 100, user: str = "") -> EventPage:
        """Return one page of `events`, like `Client.events_page`."""
        request = feed_pb2.ListEventsRequest(after=after, page_size=page_size, user=user)
        return EventPage.from_proto(await self._query(lambda: self._feed.ListEvents, request))

    async def statements(
        self, first: date | str = "", last: date | str = "", *, time_zone: str = "", bank: str = "", user: str = ""
    ) -> list[Statement]:
        """Return a statement for each account, like `Client.statements`."""

        async def read(request: feed_pb2.GetStatementsRequest, **options: Any) -> list[Statement]:
            options["timeout"] = STATEMENT_TIMEOUT_S
            return statements_from_proto([part async for part in self._feed.GetStatements(request, **options)])

        request = feed_pb2.GetStatementsRequest(
            first_date=str(first), last_date=str(last), time_zone=time_zone, bank=bank, user=user
        )
        return await self._query(lambda: read, request)

    async def _follow(self, subscription: Subscription) -> AsyncGenerator[Event, None]:
        user, streams = self._credentials[0], ExitStack()

        async def open_stream(request: feed_pb2.WatchEventsRequest, **options: Any) -> Any:
            options["timeout"] = subscription.remaining_s
            stream = self._feed.WatchEvents(request, **options)
            streams.callback(stream.cancel)
            return stream, self._channel, await stream.read()

        while subscription.remaining_s:
            try:
                with streams:
                    stream, channel, response = await self._authorized(
                        lambda: open_stream, subscription.request, user
                    )
                    # The channel is replaced if the gateway's certificate is revoked.
                    while response is not grpc.aio.EOF and self._channel is channel:
                        for event in subscription.advance(response):
                            yield event
                        response = await self._call(lambda: lambda call, **_: call.read(), stream)
            except ClientError as error:
                await asyncio.sleep(subscription.delay_after(error))

    # Retries

    def _retrying(self, only: type[ClientError] = ClientError, timeout: float = CALL_TIMEOUT_S) -> AsyncRetrying:
        return AsyncRetrying(**policy(timeout if self._retry else 0, only))

    async def _transact(self, request: TransactionRequest, timeout: float | None) -> TransactionResult:
        async def send(_: object, timeout: float, as_user: str) -> TransactionResult:
            method, message = request.method, request.message
            reply = await self._authorized(lambda: getattr(self._stub, method), message, as_user, timeout)
            return TransactionResult.from_proto(reply.payment, replayed=reply.replayed)

        return unwrap(await self._settle(send, request, seconds(timeout), self._credentials[0]))

    async def _send_alone(self, request: PaymentRequest, timeout: float, as_user: str) -> PaymentResult:
        """Make one attempt in a call of its own, because the shared stream has no trace context."""
        reply = await self._authorized(lambda: self._stub.Pay, request.to_proto(), as_user, timeout)
        return PaymentResult.from_proto(reply, request)

    async def _settle(
        self, send: Callable[..., Awaitable[Result]], request: Request, timeout: float, user: str
    ) -> Result | ClientError:
        """Send a payment until it has an outcome, an error that is not transient, or no time left."""
        deadline = time.monotonic() + timeout
        # The first attempt is made without tenacity, which costs more than a batched payment.
        first = [await self._attempt(send, request, min(timeout, ATTEMPT_TIMEOUT_S), user)]
        if not isinstance(first[0], ClientError):
            if self._unknown:
                self._unknown.discard(request.payment_id)
            return first[0]
        attempts: Attempts[Request, Result] = Attempts([request], deadline, self._unknown)
        with suppress(ClientError):  # it is among the answers
            async for attempt in self._retrying(timeout=deadline - time.monotonic()):
                with attempt:
                    attempts.record(
                        [first.pop() if first else await self._attempt(send, request, attempts.timeout, user)]
                    )
        return attempts.answers[request.payment_id]

    async def _attempt(
        self, send: Callable[..., Awaitable[Result]], request: Request, timeout: float, user: str
    ) -> Result | ClientError:
        try:
            return await send(request, timeout, as_user=user)
        except ClientError as error:
            return error
        except asyncio.CancelledError:
            self._unknown.add(request.payment_id)
            raise

    # Pending payments

    def _enqueue(self, request: PaymentRequest) -> _PendingCall:
        pending = _PendingCall(request)
        self._pending[request.payment_id] = pending
        self._queue.append(pending)
        self._has_queued.set()
        if self._stream_task is None or self._stream_task.done():
            self._stream_task = asyncio.create_task(self._run_streams())
        return pending

    def _resolve(self, payment_id: str, result: PaymentResult | ClientError) -> None:
        pending = self._pending.pop(payment_id, None)
        if pending is not None:
            pending.resolve(result)

    def _expire_pending(self) -> None:
        """Fail payments past their deadline. Sent ones keep their id reserved until their result arrives."""
        loop = asyncio.get_running_loop()
        self._expiry_timer = loop.call_later(_EXPIRY_INTERVAL_S, self._expire_pending) if self._pending else None
        self._refresh_channel()
        now = loop.time()
        for pending in [pending for pending in self._pending.values() if pending.deadline <= now]:
            pending.resolve(DeadlineExceeded(f"the gateway did not respond in time at {self._address}"))
            if not pending.is_sent:
                del self._pending[pending.request.payment_id]

    def _fail_pending(self, error: ClientError) -> None:
        """Fail the payments that were sent on a stream that has ended, or all queued ones if none was sent."""
        was_used = self._has_in_flight()
        for payment_id, pending in list(self._pending.items()):
            if pending.is_sent and not isinstance(error, STREAM_REJECTIONS):
                self._resolve(payment_id, OutcomeUnknown(f"the stream broke before the result arrived: {error}"))
            elif pending.is_sent or not was_used:
                self._resolve(payment_id, error)
        self._queue = list(self._pending.values())
        if not self._queue:
            self._has_queued.clear()

    def _has_in_flight(self) -> bool:
        return any(pending.is_sent for pending in self._pending.values())

    # The stream

    async def _run_streams(self) -> None:
        """Open one stream after another for as long as payments are queued."""
        while self._has_queued.is_set():
            self._refresh_channel()
            # A channel closes with its last reference, and other tasks may switch to a new one.
            tls, metadata, channel = self._tls, self._metadata, self._channel
            stream = self._stream = self._stub.PayMany(metadata=metadata)
            self._is_stream_suspect = False
            sender = asyncio.create_task(self._send(stream, channel))
            try:
                await self._receive(stream)
                if sender.done() and not self._has_in_flight():
                    continue  # closed because it was idle
                error: ClientError = OutcomeUnknown("the gateway ended the stream")
            except grpc.aio.AioRpcError as failure:
                error = from_rpc_error(failure, address=self._address)
            except asyncio.CancelledError:
                if _is_task_cancelled():
                    stream.cancel()
                    await asyncio.sleep(_CANCEL_GRACE_S)
                    raise
                error = TlsError("the gateway's certificate was revoked")
            finally:
                stream.cancel()
                self._stream = None
                await _cancel_task(sender)
            if isinstance(error, TlsError) and self._reload_certificate(tls) and not self._has_in_flight():
                continue
            if isinstance(error, Unauthenticated) and self._credentials[1] and not self._is_session_untried:
                await self._renew_and_requeue(metadata)
            else:
                self._is_session_untried = False
                self._fail_pending(error)

    async def _send(self, stream: _Stream, channel: grpc.aio.Channel) -> None:
        """Send the queued payments in batches until the stream is idle or its ``channel`` is replaced."""
        # gRPC reports a write to a rejected stream as an internal error, which would hide the rejection.
        if not any(key == REQUEST_ID_KEY for key, _ in await stream.initial_metadata()):
            return
        while await self._wait_for_queue() and self._channel is channel and not self._is_stream_suspect:
            sizes = list(accumulate(pending.size for pending in self._queue[:BATCH_MAX]))
            count = bisect_right(sizes, REQUEST_BYTES_MAX)
            batch = [pending for pending in self._queue[:count] if pending.callers]
            del self._queue[:count]
            if not self._queue:
                self._has_queued.clear()
            for pending in batch:
                pending.is_sent = True
            if batch:
                await stream.write(pb.PayManyRequest(payments=[pending.message for pending in batch]))
        await stream.done_writing()

    async def _wait_for_queue(self) -> bool:
        """Wait until a payment is queued; return False once the stream is idle with nothing in flight."""
        while not self._has_queued.is_set():
            try:
                async with asyncio.timeout(_IDLE_S):
                    await self._has_queued.wait()
            except TimeoutError:
                if not self._pending:
                    return False
        return True

    async def _receive(self, stream: _Stream) -> None:
        while isinstance(response := await stream.read(), pb.PayManyResponse):
            self._is_session_untried = False
            for result in response.results:
                if (pending := self._pending.pop(result.payment_id, None)) is not None:
                    pending.resolve(answer := answer_from_proto(result, pending.request))
                    # Its replica may have lost the leader. A new stream goes to one that is ready.
                    if isinstance(answer, Unavailable) and self._target.is_replicated:
                        self._is_stream_suspect = True

    async def _close_stream(self) -> None:
        # A stream that is opened during the wait would still use the old session, hence the loop.
        while self._stream_task is not None and not self._stream_task.done():
            await _cancel_task(self._stream_task)
        self._stream_task = None  # its error refers to this client, and the cycle would keep the channel open
        for payment_id in list(self._pending):
            self._resolve(payment_id, Cancelled("the client was closed, or its session ended"))

    # Sessions

    async def _authenticate(self, request: pb.LoginRequest, credentials: tuple[str, str]) -> SessionInfo:
        """Log in, and use the session unless the ``credentials`` were replaced by then."""
        tls = self._tls
        try:
            response = await self._call(lambda: self._stub.Login, request)
        except TlsError:
            if self._reload_certificate(tls):
                return await self._authenticate(request, credentials)
            raise
        except Unauthenticated:
            if self._credentials == credentials and not request.new_password:
                self._credentials = "", ""  # more attempts with this password would lock the user out
            raise
        if self._credentials == credentials:
            self._metadata = [("authorization", f"Bearer {response.token}")]
            if request.new_password and credentials[1]:
                self._credentials = credentials[0], request.new_password
        return SessionInfo.from_proto(response)

    async def _renew_session(self, expired: _Metadata) -> None:
        """Log in again, unless another task has replaced the ``expired`` session or no password is kept."""
        async with self._renewal_lock:
            user, password = self._credentials
            if self._metadata is expired and password:
                await self._authenticate(pb.LoginRequest(user=user, password=password), self._credentials)

    async def _renew_and_requeue(self, expired: _Metadata) -> None:
        """Renew the session, and queue the payments that the gateway rejected because it had expired."""
        try:
            await self._renew_session(expired)
        except ClientError as error:
            self._fail_pending(error)
            return
        self._is_session_untried = True  # if it is rejected as well, the payments fail
        self._pending = {payment_id: pending for payment_id, pending in self._pending.items() if pending.callers}
        self._queue = list(self._pending.values())
        for pending in self._queue:
            pending.is_sent = False
        if self._queue:
            self._has_queued.set()

    # The channel

    def _refresh_channel(self) -> None:
        """Switch to a new channel if DNS has changed, or the gateway's certificate was revoked."""
        tls = refresh_for_peer(self._tls, self._gateway)
        if tls is not self._tls:
            self._open(tls)
            if self._stream is not None:
                asyncio.get_running_loop().call_later(_REVOCATION_GRACE_S, self._stream.cancel)
        elif self._target != resolve(self._address):
            self._open(tls)

    def _reload_certificate(self, failed: Tls) -> bool:
        """Switch to the certificate and CAs on disk; return whether they differ from those that failed."""
        if self._tls is failed:
            tls = reload_if_changed(failed)
            if tls is None:
                return False
            self._open(tls)
        return True

    async def _query(
        self, get_method: Callable[[], Callable[..., Awaitable[Response]]], request: Message
    ) -> Response:
        try:
            return await self._retrying()(self._authorized, get_method, request, self._credentials[0])
        except asyncio.CancelledError as error:
            clear_frames(error.__traceback__)  # tenacity's refer to the error: the cycle would keep the connection
            raise

    async def _authorized(
        self,
        get_method: Callable[[], Callable[..., Awaitable[Response]]],
        request: Message,
        user: str,
        timeout: float = CALL_TIMEOUT_S,
    ) -> Response:
        """Make an idempotent call. Retry it once after renewing the session or reloading the certificate."""
        self._bind_loop()
        if user not in ("", self._credentials[0]):
            raise Unauthenticated(f"{user} is not logged in on this client")
        tls, metadata = self._tls, self._metadata
        try:
            return await self._call(get_method, request, timeout, metadata=metadata)
        except (Unauthenticated, TlsError) as error:
            if isinstance(error, TlsError) and not self._reload_certificate(tls):
                raise
            await self._renew_session(metadata)
            if self._credentials[0] != user:
                raise  # a retry would return another user's data
        return await self._call(get_method, request, timeout, metadata=self._metadata)

    async def _call(
        self,
        get_method: Callable[[], Callable[..., Awaitable[Response]]],
        request: Message,
        timeout: float = CALL_TIMEOUT_S,
        **options: Any,
    ) -> Response:
        self._refresh_channel()
        channel = self._channel  # keeps it open if another task switches to a new one during the call
        if trace := trace_metadata():
            options["metadata"] = (*options.get("metadata", ()), *trace)
        try:
            return await get_method()(request, timeout=timeout, **options)
        except grpc.aio.AioRpcError as error:
            raise from_rpc_error(error, address=self._address) from error
        except grpc.aio.UsageError:
            self._bind_loop()  # raises `ClientClosed` if that is the cause
            raise
        except asyncio.CancelledError:
            if _is_task_cancelled():
                raise
            raise Cancelled("the client was closed") from None
        finally:
            del channel


async def _cancel_task(task: asyncio.Task[None]) -> None:
    """Cancel the task and wait until it has ended."""
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


def _is_task_cancelled() -> bool:
    """Return whether the current task was cancelled, and not only the gRPC call that it awaits."""
    task = asyncio.current_task()
    return task is None or task.cancelling() > 0
