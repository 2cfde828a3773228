"""The payments of one PayMany call: they begin as they arrive, and are answered as they end."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import NamedTuple
from weakref import WeakValueDictionary

import grpc

from interbank.v1 import payment_pb2 as pb
from nodes.common.batch_queue import BatchQueue
from nodes.common.failpoints import failpoint
from nodes.core.coordinator import Answer, Decided
from nodes.core.models import Payment, make
from nodes.gateway.api.errors import RETRY_AFTER_S, explain, note_authority, read_own_payment
from nodes.gateway.audit_log import PaymentAudit
from nodes.gateway.batch import Begin
from nodes.gateway.engine import PaymentEngine
from nodes.rpc.context import PAYMENT_ID_ECHOED_MAX, Caller, current_caller, current_user
from nodes.rpc.errors import RpcError

_ITEMS_MAX = 4096
_OPEN_MAX = 4096
"""The most payments that one user may have in flight over all streams, since others queue behind them. Also the
most that one stream may have in flight or with unread results."""
_RESULTS_MAX = 512
"""Results in one message: each may carry a kilobyte of errors, and take four in memory."""
_CLIENTS_PAUSE_WITHIN_S = 0.2


class PaymentStreams:
    """The PayMany calls of one gateway. ``require_login`` raises `RpcError` if a caller's login has ended."""

    def __init__(
        self, loop: PaymentEngine, audit: PaymentAudit, require_login: Callable[[Caller], object]
    ) -> None:
        self._loop = loop
        self._audit = audit
        self._require_login = require_login
        self._rooms = WeakValueDictionary[str, _Room]()
        """Limits each user's payments in flight on streams."""
        self._reading: set[asyncio.Task[None]] = set()
        self._is_ending = asyncio.Event()

    async def end(self) -> None:
        """Begin no more payments, and end each stream once it has answered those that have begun.

        At first the others are refused one by one, so that clients pause. When a stream ends while its client
        writes, gRPC for Python may hide the status, and the client would take its payments for unknown.
        """
        self._is_ending.set()
        if self._reading:
            await asyncio.sleep(_CLIENTS_PAUSE_WITHIN_S)
        for reading in self._reading:
            reading.cancel()

    async def carry(self, requests: AsyncIterator[pb.PayManyRequest]) -> AsyncIterator[pb.PayManyResponse]:
        """Carry out the payments of the current call, and yield their results."""
        caller, room = current_caller(), self._rooms.setdefault(current_user(), _Room())
        stream = _PaymentStream(caller, self._loop, self._audit, room, self._is_ending)
        reading = asyncio.create_task(stream.read(requests, partial(self._require_login, caller)))
        self._reading.add(reading)
        try:
            async for response in stream.responses():
                yield response
            if reading.cancelled():
                raise _refuse_at_end()
            await reading
        finally:
            reading.cancel()
            self._reading.discard(reading)


class _RefusedItem(NamedTuple):
    """Becomes a result only when it is sent: on a stream that nobody reads, results would take 15 MB."""

    payment_id: str
    refused: pb.PayError


_Result = tuple[str, Answer] | _RefusedItem
"""A payment id as its client wrote it, and what became of the payment."""


class _Room:
    """Room for some thousand payments; once it is full, none may begin until half of it is free."""

    def __init__(self) -> None:
        self.taken = 0
        self._is_there = asyncio.Event()
        self._is_there.set()

    async def wait(self) -> None:
        """Return when there is room."""
        while not self._is_there.is_set():
            await self._is_there.wait()

    def take(self, payments: int) -> None:
        """Take room for payments that begin."""
        self.taken += payments
        if self.taken >= _OPEN_MAX:
            self._is_there.clear()

    def give_back(self, payments: int = 1) -> None:
        """Free the room of payments that ended."""
        self.taken -= payments
        if self.taken <= _OPEN_MAX // 2:
            self._is_there.set()


class _PaymentStream:
    """The payments of one PayMany call: begun as they come, answered as they end."""

    def __init__(
        self,
        caller: Caller,
        loop: PaymentEngine,
        audit: PaymentAudit,
        users_room: _Room,
        is_ending: asyncio.Event,
    ) -> None:
        assert caller.principal is not None, "the access rule of PayMany asks for a login"
        self._caller = caller
        self._user = caller.principal.user
        self._audit = audit
        self._loop = loop
        self._users_room = users_room
        self._is_ending = is_ending
        self._room = _Room()
        self._results: BatchQueue[_Result | None] = BatchQueue()

    async def read(self, requests: AsyncIterator[pb.PayManyRequest], require_login: Callable[[], object]) -> None:
        """Begin all payments that come, no faster than earlier ones end."""
        try:
            async for request in requests:
                failpoint("gateway.pay-many.read")
                _require_few(len(request.payments))
                await self._users_room.wait()
                # A thief of a login can have payments wait for a minute, in which its user may have ended it.
                require_login()
                self._begin_all(request.payments)
                await self._room.wait()
        finally:
            self._results.put(None)

    async def responses(self) -> AsyncIterator[pb.PayManyResponse]:
        """Yield results until the caller has finished sending and has them all."""
        is_reading = True
        async for gathered in self._results.batches():
            results = [result for result in gathered if result is not None]
            is_reading = is_reading and len(results) == len(gathered)
            for start in range(0, len(results), _RESULTS_MAX):
                sent = results[start : start + _RESULTS_MAX]
                failpoint("gateway.pay-many.before-response")
                yield _write_results(sent)
            # Only now, so that no more payments begin for a caller that does not read the results.
            self._room.give_back(len(results))
            if not is_reading and not self._room.taken:
                return

    def _begin_all(self, items: Sequence[pb.PayRequest]) -> None:
        self._room.take(len(items))
        self._users_room.take(len(items))
        refusal = _refuse_at_end() if self._is_ending.is_set() else None
        asked = [(item.payment_id, refusal or read_own_payment(item, self._user)) for item in items]
        self._audit.pay(self._caller, [payment for _, payment in asked if not isinstance(payment, RpcError)])
        self._loop.begin(self._accept(asked, time.time_ns() // 1000))

    def _accept(self, asked: Iterable[tuple[str, Payment | RpcError]], accepted_at_us: int) -> Iterator[Begin]:
        """Yield the payments that can begin; refuse the others one by one."""
        refusals: dict[str, pb.PayError] = {}
        answer = self._answer
        for payment_id, payment in asked:
            if isinstance(payment, RpcError):
                # Thousands may be refused for the same reason, which takes a kilobyte each.
                if payment.message not in refusals:
                    refusals[payment.message] = _write_refusal(payment)
                self._refuse(payment_id, payment, refusals[payment.message])
            else:
                authority = note_authority(self._caller, payment, accepted_at_us)
                yield make(Begin, (payment, partial(answer, payment_id), authority))

    def _refuse(self, payment_id: str, refusal: RpcError, refused: pb.PayError) -> None:
        if refusal.code is grpc.StatusCode.PERMISSION_DENIED:
            self._audit.deny_payment(self._caller, payment_id, refusal.message)
        self._results.put(_RefusedItem(payment_id[:PAYMENT_ID_ECHOED_MAX], refused))
        self._users_room.give_back()

    def _answer(self, payment_id: str, answer: Answer) -> None:
        self._results.put((payment_id, answer))
        self._users_room.give_back()


def _refuse_at_end() -> RpcError:
    said = "the gateway is stopping; send the same payment again later"
    return RpcError(grpc.StatusCode.RESOURCE_EXHAUSTED, said, retry_after_s=RETRY_AFTER_S)


def _require_few(items: int) -> None:
    if items > _ITEMS_MAX:
        said = f"a message may have at most {_ITEMS_MAX} payments, this one has {items}; none was begun"
        raise RpcError(grpc.StatusCode.RESOURCE_EXHAUSTED, said)


def _write_results(results: Iterable[_Result]) -> pb.PayManyResponse:
    response = pb.PayManyResponse()
    # In place: a result made by itself gets an arena of its own, and is then copied.
    add: Callable[..., object] = response.results.add
    for payment_id, answer in results:
        if isinstance(answer, Decided):
            decision = answer.decision
            add(payment_id=payment_id, outcome=decision.outcome, reason=decision.reason, replayed=answer.replayed)
        elif isinstance(answer, pb.PayError):
            add(payment_id=payment_id, error=answer)
        else:
            add(payment_id=payment_id, error=_write_refusal(explain(answer)))
    return response


def _write_refusal(refusal: RpcError) -> pb.PayError:
    return pb.PayError(
        code=refusal.code.value[0],
        message=refusal.message,
        violations=[pb.FieldViolation(field=field, description=said) for field, said in refusal.violations],
        retry_after_ms=int((refusal.retry_after_s or 0) * 1000),
    )
