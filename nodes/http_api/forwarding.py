"""Forwards payments to the gateway in batches, and writes a line to the request log for each payment.

Batches travel over one stream, in the same way as calls that a gateway follower forwards to its leader. The first
payment opens the stream. While no stream is open, each payment is sent as a separate call.
"""

import asyncio
import contextvars
import math
import time
from contextlib import suppress
from typing import cast

import grpc
from google.rpc.status_pb2 import Status

from interbank import errors
from interbank.deadlines import deadlines
from interbank.v1 import payment_pb2 as pb
from nodes.common.tasks import cancel_all
from nodes.http_api.caller import Caller
from nodes.http_server.gateway import Gateway, PooledChannel
from nodes.http_server.request_notes import request_notes
from nodes.rpc.call_batcher import PAY, CallBatcher, StreamLost
from nodes.rpc.context import Context
from nodes.rpc.errors import STATUS_KEY, LeaderError
from nodes.rpc.interceptors.base import Call, require_decoded
from nodes.rpc.interceptors.logging import LoggingInterceptor
from nodes.security.tls import Peer, read_der_peer
from nodes.telemetry.logs import EventLog

_REOPEN_INTERVAL_S = 1.0
_NO_CERTIFICATE = Peer("", None, "", -math.inf)


class PaymentForwarder:
    """Makes the API's ``Pay`` calls to the gateway. Call `aclose` when it is no longer needed."""

    def __init__(self, gateway: Gateway, log: EventLog) -> None:
        self._gateway = gateway
        self._logging = LoggingInterceptor(log)
        self._stream: tuple[PooledChannel, CallBatcher] | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._reopen_at_s = -math.inf

    async def pay(self, request: pb.PayRequest, caller: Caller) -> pb.PayResponse:
        """Send a payment on behalf of ``caller``, and return the gateway's response.

        Raises `interbank.errors.ClientError` if the call fails.
        """
        peer = read_der_peer(caller.certificate) if caller.certificate else _NO_CERTIFICATE
        call = Call(PAY, cast(Context, None), peer, caller.metadata, False, request, None)
        response = await self._logging.intercept(call, self._forward)
        request_notes().is_bearer_accepted = True  # The gateway logs no line that would name the user.
        return cast(pb.PayResponse, response)

    async def aclose(self) -> None:
        """Close the stream, and flush the pending lines of the request log."""
        await cancel_all(*self._tasks)
        self._logging.close()

    async def _forward(self, call: Call) -> pb.PayResponse:
        request = cast(pb.PayRequest, require_decoded(call.request))
        metadata = cast(tuple[tuple[str, str], ...], call.metadata)
        may_have_run = False
        try:
            async with asyncio.timeout(deadlines.attempt_s):
                try:
                    batcher = self._current_batcher()
                    result = batcher and await batcher.call(PAY, metadata, request.SerializeToString())
                except StreamLost:
                    result, may_have_run = None, True
                if result and result.HasField("status"):
                    raise _to_grpc_error(result.status)
                if result:
                    return pb.PayResponse.FromString(result.response)
                with self._gateway.borrow() as pooled:
                    response: pb.PayResponse = await pooled.start(request, metadata, deadlines.attempt_s)
                return response
        except TimeoutError:
            call.error = LeaderError(Status(code=grpc.StatusCode.DEADLINE_EXCEEDED.value[0]))
            raise errors.DeadlineExceeded("the gateway did not respond in time") from None
        except grpc.aio.AioRpcError as error:
            call.error = LeaderError(Status(code=error.code().value[0], message=error.details() or ""))
            # The caller would conclude that nothing happened, because it knows of only one attempt.
            if may_have_run:
                raise errors.Unavailable(
                    "the connection to the gateway was lost during the call; retry with the same key"
                ) from None
            raise errors.from_rpc_error(error) from None

    def _current_batcher(self) -> CallBatcher | None:
        """Return the stream if it is open, with the current certificate and addresses. Otherwise open one."""
        if self._stream is not None:
            pooled, batcher = self._stream
            if batcher.is_open and self._gateway.is_current(pooled):
                return batcher
            self._stream = None
            batcher.close()
        if time.monotonic() > self._reopen_at_s:
            self._reopen_at_s = time.monotonic() + _REOPEN_INTERVAL_S
            empty = contextvars.Context()  # The stream outlives this request, whose context holds its credential.
            self._tasks.add(task := asyncio.create_task(self._run_stream(), context=empty))
            task.add_done_callback(self._tasks.discard, context=empty)
        return None

    async def _run_stream(self) -> None:
        with suppress(errors.ClientError, TimeoutError), self._gateway.connect() as pooled:
            batcher = CallBatcher(pooled.channel)
            if await asyncio.wait_for(batcher.open(), deadlines.batch_stream_s):
                if self._stream is not None:
                    self._stream[1].close()
                self._stream = pooled, batcher
                await batcher.run()


def _to_grpc_error(encoded: bytes) -> grpc.aio.AioRpcError:
    error, details = LeaderError(Status.FromString(encoded)), grpc.aio.Metadata((STATUS_KEY, encoded))
    return grpc.aio.AioRpcError(error.code, grpc.aio.Metadata(), details, error.message)
