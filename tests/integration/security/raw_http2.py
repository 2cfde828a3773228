"""HTTP/2 by hand (RFC 9113, RFC 7541), on one TLS connection: sends what no well-behaved client would.

Just enough to misbehave: frames are written as bytes, and headers as literals without compression. Of the frames
received, only types and errors are examined.
"""

import itertools
import select
import ssl
import struct
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, RST_STREAM, SETTINGS, PING, GOAWAY, WINDOW_UPDATE, CONTINUATION = 0, 1, 3, 4, 6, 7, 8, 9
_INITIAL_WINDOW = 4
_FRAME_BYTES_MAX = 16_384
END_STREAM, END_HEADERS = 1, 4
_CANCEL = struct.pack(">I", 8)


def frame(kind: int, payload: bytes = b"", *, flags: int = 0, stream: int = 0) -> bytes:
    """Write one frame."""
    return struct.pack(">I", len(payload))[1:] + bytes([kind, flags]) + struct.pack(">I", stream) + payload


REMEMBERED = b"\xbe"
"""Refers to the most recently remembered header field, in one byte."""


def literal(name: str, value: str, *, is_remembered: bool = False) -> bytes:
    """Write one header field, which the peer either remembers or never stores."""
    return (b"\x40" if is_remembered else b"\x10") + _text(name) + _text(value)


def call_headers(rpc: str, *more: tuple[str, str]) -> bytes:
    """Write the header fields of a gRPC call to one of our services, unless ``rpc`` is a whole path.

    Each character becomes one byte, whether the result is valid text or not.
    """
    fields = [
        (":method", "POST"),
        (":scheme", "https"),
        (":path", rpc if rpc.startswith("/") else f"/interbank.v1.{rpc}"),
        (":authority", "gateway"),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
        *more,
    ]
    return b"".join(literal(*field) for field in fields)


def reset_streams(first: int, count: int, rpc: str = "PaymentService/Pay") -> bytes:
    """Open ``count`` calls and cancel each at once."""
    headers = call_headers(rpc)
    streams = range(first, first + 2 * count, 2)
    return b"".join(
        frame(HEADERS, headers, flags=END_HEADERS, stream=stream) + frame(RST_STREAM, _CANCEL, stream=stream)
        for stream in streams
    )


TAKE_NOTHING = frame(SETTINGS, struct.pack(">HI", _INITIAL_WINDOW, 0))
"""Makes responses wait until each is allowed."""


def ask_health(count: int) -> bytes:
    """Request the node's health this many times, on the first streams of a connection."""
    return make_calls(call_headers("/grpc.health.v1.Health/Check"), [b""] * count)


def make_calls(headers: bytes, requests: Iterable[bytes], *, first: int = 1) -> bytes:
    """Make one call with each serialized request, on the streams from ``first`` on."""
    return b"".join(
        frame(HEADERS, headers, flags=END_HEADERS, stream=stream)
        + frame(DATA, struct.pack(">BI", 0, len(request)) + request, flags=END_STREAM, stream=stream)
        for stream, request in zip(itertools.count(first, 2), requests)
    )


class RawConnection:
    """A TLS connection that has sent the preface; `send` takes any bytes."""

    def __init__(self, line: ssl.SSLSocket, *, timeout_s: float = 10.0) -> None:
        self._line = line
        self._unread = b""
        self._has_ended = False
        self.calls_ended = 0
        """How often `attend` has seen the peer end or reset one."""
        self._window = 65_535
        self._windows = Counter({0: 65_535})
        """How much may be sent on each stream beyond the initial window; stream 0 is the whole connection."""
        line.settimeout(timeout_s)
        line.sendall(PREFACE + frame(SETTINGS))

    def send(self, content: bytes) -> bool:
        """Send; return whether the peer still accepts anything."""
        try:
            self._line.sendall(content)
        except (OSError, ssl.SSLError):
            return False
        return True

    def close(self) -> None:
        """Close the connection."""
        self._line.close()

    def received(self) -> Iterator[tuple[int, bytes]]:
        """Yield (type, payload) of each received frame, until the peer closes the connection or is silent."""
        buffer = b""
        with suppress(TimeoutError):
            while chunk := self._receive():
                buffer += chunk
                while len(buffer) >= 9 and len(buffer) >= (end := 9 + int.from_bytes(buffer[:3])):
                    yield buffer[3], buffer[9:end]
                    buffer = buffer[end:]

    def attend(self) -> bool:
        """Read what has arrived, and acknowledge settings and pings; return whether the peer is still there."""
        try:
            while self._line.pending() or select.select([self._line], [], [], 0)[0]:
                chunk = self._line.recv(65536)
                if not chunk:
                    return False
                self._unread += chunk
        except (OSError, ssl.SSLError):
            return False
        while len(self._unread) >= 9 and len(self._unread) >= (end := 9 + int.from_bytes(self._unread[:3])):
            kind, flags, payload = self._unread[3], self._unread[4], self._unread[9:end]
            self.calls_ended += kind == RST_STREAM or (kind == HEADERS and bool(flags & END_STREAM))
            if kind == WINDOW_UPDATE:
                self._windows[int.from_bytes(self._unread[5:9])] += int.from_bytes(payload)
            self._unread = self._unread[end:]
            if kind in (SETTINGS, PING) and not flags & 1:
                settings = dict(struct.iter_unpack(">HI", payload)) if kind == SETTINGS else {}
                self._window = settings.get(_INITIAL_WINDOW, self._window)
                self.send(frame(kind, payload if kind == PING else b"", flags=1))
        return True

    def send_data(self, stream: int, content: bytes | memoryview) -> int:
        """Send as much of ``content`` on a stream as the peer accepts now; return how many bytes."""
        size = max(0, min(len(content), _FRAME_BYTES_MAX, self._windows[0], self._window + self._windows[stream]))
        self._windows.subtract({0: size, stream: size})
        return size if size and self.send(frame(DATA, bytes(content[:size]), stream=stream)) else 0

    def is_answered(self) -> bool:
        """Return whether the peer ends the call, or all calls."""
        return any(kind in (HEADERS, RST_STREAM, GOAWAY) for kind, _ in self.received())

    def is_sent_away(self) -> bool:
        """Return whether the peer sends GOAWAY or closes the connection."""
        # Only a read shows that the connection is closed: a write after that may still succeed, and be lost.
        return any(kind == GOAWAY for kind, _ in self.received()) or self._has_ended

    def _receive(self) -> bytes:
        """Read what arrives next: nothing once the peer has closed, TimeoutError if it is silent."""
        try:
            chunk: bytes = self._line.recv(65536)
        except TimeoutError:
            raise
        except OSError:
            chunk = b""
        self._has_ended = not chunk
        return chunk


def _text(text: str) -> bytes:
    encoded = text.encode("latin-1")
    return _integer(len(encoded)) + encoded


def _integer(number: int) -> bytes:
    """Write a number with a prefix of seven bits (RFC 7541, section 5.1)."""
    if number < 127:
        return bytes([number])
    rest, written = number - 127, bytearray([127])
    while rest >= 128:
        written.append(rest % 128 + 128)
        rest //= 128
    return bytes([*written, rest])
