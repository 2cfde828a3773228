"""The log lines of one call, at the node that serves it or at the caller.

A unary call has one line for its request and one for its end. A stream has one when it begins, one when it ends,
and one for each message that has items, with their number: never a line for each payment of a batch, and none for
mere acknowledgements.
"""

import time
from traceback import format_exception
from typing import Any, NamedTuple
from uuid import uuid4

import grpc
from google.protobuf.message import Message

from interbank.names import Identity
from nodes.security.tls import Peer
from nodes.telemetry.logs import STARS, EventLog, count_items, describe, shorten


class Events(NamedTuple):
    """The event names of the lines."""

    asked: str
    answered: str
    opened: str
    stream_request: str
    stream_response: str
    closed: str


SERVED = Events("request", "response", "stream_opened", "stream_request", "stream_response", "stream_closed")
"""At the node that serves the call."""
CALLED = Events("call", "answer", "stream_called", "stream_call", "stream_answer", "stream_ended")
"""At the caller."""


def name_peer(peer: Identity) -> str:
    """Return a node's name as used in the lines."""
    return f"{peer.cluster}/{peer.path}"


def name_caller(peer: Peer) -> str:
    """Return the name of a caller, however little is known of it."""
    return shorten(peer.uri.partition("//")[2]) if peer.uri else "no SPIFFE identity"


class CallLog:
    """Writes the lines of one call. Each of them contains ``known`` (rpc, peer, ...).

    A quiet call is logged only if it fails.
    """

    def __init__(self, log: EventLog, events: Events, known: dict[str, Any], *, is_quiet: bool = False) -> None:
        self._log = log
        self._events = events
        self._known = known
        self.context = {"request_id": known["request_id"]} if "request_id" in known else {}
        """Fields that tie other lines to the call: its id and, once the request is known, its payment."""
        self.about: dict[str, Any] = {}
        """The payment that the request names, and the user that it is about, once known."""
        self._is_quiet = is_quiet
        self._last = events.answered
        self._has_ended = False
        self._began = time.perf_counter()

    def asked(self, request: Message) -> None:
        """Log the request of a unary call. From here on each line has its payment id."""
        fields = describe(request)
        named = ("payment_id", "payment_id"), ("user", "about_user")
        self.about = {shown: fields[name] for name, shown in named if fields.get(name, STARS) != STARS}
        if "payment_id" in fields:
            self._known["payment_id"] = self.context["payment_id"] = fields["payment_id"]
        if not self._is_quiet:
            self._log.info(self._events.asked, **fields | self._known)

    def answered(self, response: Message) -> None:
        """Log the response of a unary call."""
        self._end("OK", {} if self._is_quiet else describe(response))

    def opened(self) -> None:
        """Log the beginning of a stream."""
        self._last = self._events.closed
        if not self._is_quiet:
            self._log.info(self._events.opened, **self._known)

    def sent(self, request: Message) -> None:
        """Log one request of a stream."""
        self._carried(self._events.stream_request, request)

    def passed(self, response: Message) -> None:
        """Log one response of a stream."""
        self._carried(self._events.stream_response, response)

    def closed(self) -> None:
        """Log the regular end of a stream."""
        self._end("OK", {})

    def failed(self, code: grpc.StatusCode, details: str | None) -> None:
        """Log that the call ends with an error."""
        self._end(code.name, {"details": shorten(details or "")})

    def ended(self) -> None:
        """Log a cancellation unless the end is logged already: the caller has left, or its deadline has passed."""
        if not self._has_ended:
            self._end("CANCELLED", {})

    def bug(self, error: Exception) -> str:
        """Log an unexpected exception; return the id of the line."""
        error_id = uuid4().hex[:8]
        self._log.error(
            "internal_error", error_id=error_id, exception="".join(format_exception(error)), **self._known
        )
        return error_id

    def _carried(self, event: str, message: Message) -> None:
        counts = count_items(message)
        if counts:
            self._log.info(event, **counts | self._known)

    def _end(self, code: str, fields: dict[str, Any]) -> None:
        self._has_ended = True
        if self._is_quiet and code == "OK":
            return
        duration_ms = round((time.perf_counter() - self._began) * 1000, 3)
        self._log.info(self._last, **fields | self._known | {"code": code, "duration_ms": duration_ms})
