"""The request log.

A unary call has one line, ``rpc``, written when it ends, with its request, response, status and duration. A stream
has ``stream_opened`` and ``stream_closed``, and a ``stream_request`` or ``stream_response`` line with the item
counts of each message that has items. Sensitive fields are masked (`nodes.telemetry.logs.describe`).
"""

import os
import re
import time
from collections.abc import Collection
from functools import partial

import grpc
from google.protobuf.message import Message
from structlog.contextvars import bind_contextvars

from interbank.connection import REQUEST_ID_KEY
from nodes.rpc.context import Metadata
from nodes.rpc.interceptors.base import Call, Interceptor, Proceed
from nodes.security.tls import Peer
from nodes.telemetry.logs import EventLog, count_items, describe, truncate

_REQUEST_ID = re.compile("[ -~]{1,64}")
"""A server can receive other characters, but gRPC fails any call that forwards them."""


class LoggingInterceptor(Interceptor):
    """Logs every call. Calls to ``quiet_methods``, such as health checks, are logged only if they fail."""

    def __init__(self, log: EventLog, quiet_methods: Collection[str] = ()) -> None:
        super().__init__()
        self._log = log
        self._quiet_methods = quiet_methods

    async def intercept(self, call: Call, proceed: Proceed) -> Message | None:
        """Give the call a request id, and log it when it ends."""
        started_s = time.perf_counter()
        request_id = _request_id(call.metadata)
        bind_contextvars(request_id=request_id)
        call.initial_metadata = ((REQUEST_ID_KEY, request_id),)
        is_quiet = call.method in self._quiet_methods
        line: dict[str, object] = {"rpc": call.method, "peer": caller_name(call.peer)}
        if call.is_streaming and not is_quiet:
            self._log_stream(call, self._log.bind(**line))
        response, code = None, grpc.StatusCode.CANCELLED
        try:
            response = await proceed(call)
            code = grpc.StatusCode.OK
            return response
        finally:
            if not (is_quiet and code is grpc.StatusCode.OK):
                if call.request is not None:
                    line["request"] = describe(call.request)
                if response is not None:
                    line["response"] = describe(response)
                if call.error is not None:
                    code, line["details"] = call.error.code, truncate(call.error.message)
                duration_ms = round((time.perf_counter() - started_s) * 1000, 3)
                event = "stream_closed" if call.is_streaming else "rpc"
                self._log.info(event, **line, code=code.name, duration_ms=duration_ms)

    @staticmethod
    def _log_stream(call: Call, log: EventLog) -> None:
        def log_message(event: str, message: Message) -> None:
            if counts := count_items(message):
                log.info(event, **counts)

        log.info("stream_opened")
        call.for_each_request(partial(log_message, "stream_request"))
        call.response_hooks.append(partial(log_message, "stream_response"))


def caller_name(peer: Peer) -> str:
    """Return the name of a caller for logs, whether or not its certificate is valid here."""
    return truncate(peer.uri.partition("//")[2]) if peer.uri else "no SPIFFE identity"


def _request_id(metadata: Metadata) -> str:
    """Return the request id that the caller sent, or a new one."""
    for key, value in metadata:
        if key == REQUEST_ID_KEY and isinstance(value, str) and _REQUEST_ID.fullmatch(value):
            return value
    return os.urandom(8).hex()
