"""Exports OpenTelemetry traces of payments over OTLP/HTTP.

This module is imported only if an OTLP endpoint is configured.

Messages to banks are batches, which have no room for a trace context. The gateway therefore creates all spans of a
sampled payment after it has responded, from the timestamps in its decision and in the banks' journals:

    interbank.v1.PaymentService/Pay   gateway   from admission until the response
      prepare                         bank      until the bank's vote arrived
      decide                          gateway   until the decision was durable
      post, or abort                  bank      until the bank applied the decision

Spans contain no user names, amounts or memos, because a collector does not enforce the cluster's access rules.
"""

import asyncio
import os
import threading
import time
from collections import defaultdict
from collections.abc import Mapping
from contextlib import suppress
from functools import cache, partial

from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from opentelemetry.trace import Span, SpanKind, StatusCode, Tracer, set_span_in_context
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from interbank.v1 import bank_pb2 as pb
from nodes.common.tasks import cancel_all
from nodes.core.coordinator import Answer, Decided, Reply, Request, Superseded
from nodes.core.models import AttemptKey, Decision, Reason
from nodes.core.validation import format_payment_id
from nodes.gateway.banks.connection import BankConnection
from nodes.gateway.rejections import rejection_error
from nodes.rpc.context import select_traceparent
from nodes.rpc.interceptors.base import current_call
from nodes.wire.codec import key_from_proto

_UNFINISHED_MAX = 1024
"""While this many traces are unfinished, further payments are not traced."""
_QUERY_INTERVAL_S = 0.01
"""Between two queries to one bank, which bounds what tracing costs under any load."""
_RETRY_S = 1.0
_POSTING_TIMEOUT_S = 60.0
_SHUTDOWN_S = 1.0

_Connections = Mapping[str, BankConnection]


class PaymentTracer:
    """Traces payments. It is configured by the standard OTEL_* environment variables.

    If a variable is invalid, the OpenTelemetry SDK may raise any kind of exception from the constructor.
    """

    def __init__(self, cluster: str) -> None:
        self._processor = BatchSpanProcessor(OTLPSpanExporter())
        self._resource = Resource({"service.namespace": cluster}).merge(Resource.create())
        self._tracer = cache(self._create_tracer)
        self._gateway = self._tracer(os.environ.get("OTEL_SERVICE_NAME") or "gateway")
        self._tasks: set[asyncio.Task[None]] = set()
        self._turns = defaultdict[str, asyncio.Lock](asyncio.Lock)

    def observe(self, banks: _Connections, requests: list[Request]) -> None:
        """Begin the traces of the current call's sampled requests, before the engine queues them."""
        if (call := current_call.get(None)) is None:
            return  # ordered by the gateway itself
        parent = TraceContextTextMapPropagator().extract(dict(select_traceparent(call.metadata)))
        for request in requests:
            if len(self._tasks) >= _UNFINISHED_MAX:
                return
            span = self._gateway.start_span(call.method[1:], parent, SpanKind.SERVER)
            if span.is_recording():
                span.set_attribute("interbank.request_id", call.request_id)
                span.set_attribute("interbank.payment_id", format_payment_id(request.transaction.payment_id))
                span.set_attribute("interbank.kind", request.transaction.kind.name.lower())
                answered = asyncio.get_running_loop().create_future()
                request.reply = partial(_reply_and_note, request.reply, answered)
                self._tasks.add(task := asyncio.create_task(self._finish(span, answered, banks)))
                task.add_done_callback(self._tasks.discard)

    async def drain(self) -> None:
        """Wait briefly for unfinished traces. Call this while the banks are still connected."""
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=_SHUTDOWN_S)
        await cancel_all(*self._tasks)

    def close(self) -> None:
        """Export the remaining spans, but wait only briefly: the SDK would retry a dead collector for 30 s."""
        (thread := threading.Thread(target=self._processor.shutdown, daemon=True)).start()
        thread.join(_SHUTDOWN_S)

    def _create_tracer(self, service: str) -> Tracer:
        resource = self._resource.merge(Resource({"service.name": service}))
        provider = TracerProvider(resource=resource, shutdown_on_exit=False)
        provider.add_span_processor(self._processor)
        return provider.get_tracer("interbank")

    async def _finish(self, span: Span, answered: asyncio.Future[tuple[Answer, int]], banks: _Connections) -> None:
        with suppress(TimeoutError):  # a bank stays away, or the term has ended without an answer
            async with asyncio.timeout(_POSTING_TIMEOUT_S):
                answer, answered_us = await answered
                _describe(span, answer)
                span.end(answered_us * 1000)
                if isinstance(answer, Decided) and not answer.replayed:
                    decision = answer.decision
                    _add_span(self._gateway, span, "decide", decision.decided_at_us, answered_us)
                    involved = (banks[name] for name in decision.transaction.banks if name in banks)
                    await asyncio.gather(*(self._trace_bank(span, decision, answered_us, b) for b in involved))

    async def _trace_bank(self, parent: Span, decision: Decision, answered_us: int, bank: BankConnection) -> None:
        add = partial(_add_span, self._tracer(bank.name), parent)
        is_payers = bank.name == decision.transaction.payer_bank
        if voted_us := decision.payer_voted_at_us if is_payers else decision.payee_voted_at_us:
            add("prepare", decision.created_at_us, voted_us)
        elif decision.reason is Reason.BANK_UNAVAILABLE:
            add("prepare", decision.created_at_us, decision.decided_at_us, error="no vote before the decision")
        record = await self._final_record(bank, AttemptKey(*decision.transaction.key, decision.epoch))
        if record and not record.reason:  # a bank that voted no had nothing left to do
            is_committed = record.state == pb.TRANSACTION_STATE_COMMITTED
            add("post" if is_committed else "abort", answered_us, record.at_us)

    async def _final_record(self, bank: BankConnection, key: AttemptKey) -> pb.BankTransaction | None:
        """Wait until the bank has no hold for a transaction. Return its journal entry, if it has one."""
        while True:
            with suppress(ConnectionError):
                async with self._turns[bank.name]:
                    await asyncio.sleep(_QUERY_INTERVAL_S)
                    response = await bank.get_transactions(key.payment_id)
                record = next((each for each in response.transactions if key_from_proto(each.key) == key), None)
                if record is None or record.state != pb.TRANSACTION_STATE_PREPARED:
                    return record
            await asyncio.sleep(_RETRY_S)


def _reply_and_note(
    reply: Reply, answered: asyncio.Future[tuple[Answer, int]], answers: list[tuple[Request, Answer]]
) -> None:
    reply(answers)
    if not answered.done():
        answered.set_result((answers[0][1], time.time_ns() // 1000))


def _describe(span: Span, answer: Answer) -> None:
    if isinstance(answer, Superseded):  # not an error: the request or the mandate had ended already
        span.set_attribute("interbank.reason", answer.reason.name.lower())
        return
    if not isinstance(answer, Decided):
        span.set_status(StatusCode.ERROR, rejection_error(answer).code.name)
        return
    span.set_attribute("interbank.outcome", answer.decision.outcome.name.lower())
    span.set_attribute("interbank.replayed", answer.replayed)
    if answer.decision.reason:
        span.set_attribute("interbank.reason", answer.decision.reason.name.lower())


def _add_span(tracer: Tracer, parent: Span, name: str, start_us: int, end_us: int, error: str = "") -> None:
    span = tracer.start_span(name, set_span_in_context(parent), start_time=start_us * 1000)
    if error:
        span.set_status(StatusCode.ERROR, error)
    span.end(max(start_us, end_us) * 1000)  # a bank's clock may be behind
