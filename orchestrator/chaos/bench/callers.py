"""The ways to pay. Each caller sends its next payment when the last is answered, until the recorder is over."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from itertools import islice
from typing import TypeVar

import grpc
import uuid_utils

from interbank import AsyncClient, ClientError, PaymentRequest
from interbank.v1 import payment_pb2 as pb
from interbank.v1 import payment_pb2_grpc
from nodes.core.models import Reason
from orchestrator.chaos.bench.orders import COMMITTED, SLOTS_PER_S, Tally
from orchestrator.chaos.bench.routes import Route

_CALL_TIMEOUT_S = 10.0
_PAUSE_AFTER_FAILURE_S = 0.05
_FAILED = "failed: "

Metadata = list[tuple[str, str]]
Request = TypeVar("Request")


class Recorder:
    """Counts the outcomes of payments; only those that end between `begin` and `end` are measured."""

    def __init__(self) -> None:
        self.tally = Tally()
        self.is_over = False
        self._from_s = self._to_s = float("inf")

    def begin(self) -> None:
        """Start measuring."""
        self._from_s = time.perf_counter()

    def end(self) -> None:
        """Stop measuring and tell the callers to stop."""
        self._to_s = time.perf_counter()
        self.is_over = True
        self.tally.measured_s = self._to_s - self._from_s

    def record(self, outcome: str, sent_s: float, count: int = 1) -> None:
        """Count payments that were sent at ``sent_s`` and have ended now."""
        now_s = time.perf_counter()
        self.tally.outcomes[outcome] += count
        if outcome == COMMITTED and self._from_s <= now_s < self._to_s:
            self.tally.latencies.add(now_s - sent_s, count)
            self.tally.timeline[int((now_s - self._from_s) * SLOTS_PER_S)] += count


def write_requests(routes: Iterable[Route], currency: str) -> Iterator[pb.PayRequest]:
    """Yield a payment of one minor unit along each route, each with a new id."""
    for payer_account, payee_account in routes:
        yield pb.PayRequest(
            payment_id=str(uuid_utils.uuid7()),
            payer_account=payer_account,
            payee_account=payee_account,
            amount_minor=1,
            currency=currency,
        )


def name_outcome(answer: pb.PayResponse | pb.PayResult) -> str:
    """Return the outcome of a payment, as the tally names it."""
    if answer.outcome == pb.OUTCOME_COMMITTED:
        return COMMITTED
    return f"declined: {Reason(answer.reason).name.lower()}"


async def pay_one_by_one(
    pay: Callable[[Request], Awaitable[str]], requests: Iterator[Request], recorder: Recorder
) -> None:
    """Make payments one after another; ``pay`` returns the outcome of each."""
    while not recorder.is_over:
        request, sent_s = next(requests), time.perf_counter()
        ended = await pay(request)
        recorder.record(ended, sent_s)
        if ended.startswith(_FAILED):
            await asyncio.sleep(_PAUSE_AFTER_FAILURE_S)


async def pay_by_call(
    stub: "payment_pb2_grpc.PaymentServiceAsyncStub", login: Metadata, request: pb.PayRequest
) -> str:
    """Pay with a unary call."""
    try:
        return name_outcome(await stub.Pay(request, timeout=_CALL_TIMEOUT_S, metadata=login))
    except grpc.aio.AioRpcError as error:
        return f"{_FAILED}{error.code().name}"


async def pay_by_client(client: AsyncClient, request: PaymentRequest) -> str:
    """Pay with a client that many callers share, and that batches their concurrent payments."""
    try:
        result = await client.pay(request)
    except ClientError as error:
        return f"{_FAILED}{type(error).__name__}"
    return COMMITTED if result.outcome == COMMITTED else f"declined: {result.reason}"


async def pay_on_stream(
    stub: "payment_pb2_grpc.PaymentServiceAsyncStub",
    login: Metadata,
    requests: Iterator[pb.PayRequest],
    batch: int,
    recorder: Recorder,
) -> None:
    """Pay on a separate stream; send the next message once every payment of the last one has its result."""
    call = stub.PayMany(metadata=login)
    while not recorder.is_over:
        payments = list(islice(requests, batch))
        sent_s, unanswered = time.perf_counter(), batch
        try:
            await call.write(pb.PayManyRequest(payments=payments))
            while unanswered:
                response = await call.read()
                if not isinstance(response, pb.PayManyResponse):
                    raise EOFError
                unanswered -= len(response.results)
                _record_results(response, sent_s, recorder)
        except (grpc.aio.AioRpcError, asyncio.InvalidStateError, EOFError) as error:
            why = error.code().name if isinstance(error, grpc.aio.AioRpcError) else "the stream has ended"
            recorder.record(f"{_FAILED}{why}", sent_s, unanswered)
            await asyncio.sleep(_PAUSE_AFTER_FAILURE_S)
            call = stub.PayMany(metadata=login)
    await call.done_writing()


def _record_results(response: pb.PayManyResponse, sent_s: float, recorder: Recorder) -> None:
    committed = sum(result.outcome == pb.OUTCOME_COMMITTED for result in response.results)
    if committed:
        recorder.record(COMMITTED, sent_s, committed)
    if committed == len(response.results):
        return
    for result in response.results:
        if result.HasField("error"):
            recorder.record(f"{_FAILED}{result.error.message}", sent_s)
        elif result.outcome != pb.OUTCOME_COMMITTED:
            recorder.record(name_outcome(result), sent_s)
