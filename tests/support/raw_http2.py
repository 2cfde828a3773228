"""Just enough HTTP/2 (RFC 9113, RFC 7541) to send what no gRPC client would."""

import ssl
import struct
from collections.abc import Iterator
from contextlib import suppress

DATA, HEADERS, RST_STREAM, SETTINGS, GOAWAY, WINDOW_UPDATE = 0, 1, 3, 4, 7, 8
END_STREAM, END_HEADERS = 1, 4
_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_INITIAL_WINDOW_SIZE = 4


def frame(kind: int, payload: bytes = b"", *, flags: int = 0, stream: int = 1) -> bytes:
    """Encode one frame."""
    return len(payload).to_bytes(3) + bytes([kind, flags]) + stream.to_bytes(4) + payload


ZERO_WINDOW = frame(SETTINGS, struct.pack(">HI", _INITIAL_WINDOW_SIZE, 0), stream=0)
"""Blocks the server's responses until a WINDOW_UPDATE."""


def call_headers(rpc: str, *metadata: tuple[str, str]) -> bytes:
    """Encode the headers of a call to ``Service/Method``, or to a full path. Each character becomes one byte."""
    fields = [
        (":method", "POST"),
        (":scheme", "https"),
        (":path", rpc if rpc.startswith("/") else f"/interbank.v1.{rpc}"),
        (":authority", "gateway"),
        ("content-type", "application/grpc"),
        ("te", "trailers"),
        *metadata,
    ]
    return b"".join(b"\x10" + _string(name) + _string(value) for name, value in fields)


def message(encoded: bytes = b"", *, flags: int = 0) -> bytes:
    """Encode a DATA frame with one gRPC message."""
    return frame(DATA, b"\0" + len(encoded).to_bytes(4) + encoded, flags=flags)


class RawConnection:
    """A TLS connection that has sent the HTTP/2 preface."""

    def __init__(self, connection: ssl.SSLSocket) -> None:
        self._connection = connection
        connection.settimeout(10)
        connection.sendall(_PREFACE + frame(SETTINGS, stream=0))
        self.send = connection.sendall
        self.close = connection.close

    def frames(self) -> Iterator[tuple[int, bytes]]:
        """Yield the type and payload of each frame, until the server closes the connection or is silent."""
        buffer = b""
        with suppress(OSError):
            while chunk := self._connection.recv(65536):
                buffer += chunk
                while len(buffer) >= 9 and len(buffer) >= (end := 9 + int.from_bytes(buffer[:3])):
                    yield buffer[3], buffer[9:end]
                    buffer = buffer[end:]

    def is_answered(self) -> bool:
        """Return whether the server responds to the call, resets it, or closes the connection."""
        return any(kind in (HEADERS, RST_STREAM, GOAWAY) for kind, _ in self.frames())


def _string(text: str) -> bytes:
    encoded = text.encode("latin-1")
    if len(encoded) < 127:
        return bytes([len(encoded)]) + encoded
    rest, length = len(encoded) - 127, bytearray([127])
    while rest >= 128:
        length.append(rest % 128 + 128)
        rest //= 128
    return bytes([*length, rest]) + encoded
