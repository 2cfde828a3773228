"""Decodes the bytes of a request into a message within the limits of its method, or into a refusal.

gRPC itself would send the caller its parser's error, as UNKNOWN. It would also parse a message of any size that it
lets through, before anyone could look at it.
"""

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple, TypeVar

import grpc
from google.protobuf.descriptor import Descriptor
from google.protobuf.message import DecodeError, Message

from nodes.runtime.refusal import RequestRefused

STREAM_BYTES_MAX = 4 * 1024 * 1024
"""Limit for one message of a stream: some 20,000 payments with short memos."""
_LENGTH_FIRST = 2
_MORE_FOLLOWS = 0x80
"""How protobuf marks the start of an item: its field number and this wire type (protobuf.dev, Encoding)."""

M = TypeVar("M", bound=Message)
Request = Message | RequestRefused
"""A message, or why there is none. gRPC decodes before a refusal can be raised, so it is passed on as a value."""


class Bounds(NamedTuple):
    """The limits for a message. An empty item of two bytes takes two hundred in memory.

    Items are estimated, not counted: by the bytes that can start one, which takes no time. So ``items_max`` is
    several times what any real message has.
    """

    bytes_max: int
    items_max: int


UNARY = Bounds(64 * 1024, 8 * 1024)
STREAM = Bounds(STREAM_BYTES_MAX, 64 * 1024)
UNARY_ANSWER = UNARY._replace(bytes_max=512 * 1024)


def guard(decode: Callable[[bytes], Message], bounds: Bounds) -> Callable[[bytes], Request]:
    """Return a version of ``decode`` for untrusted bytes, which never raises."""
    beginnings = _find_beginnings(decode)

    def decode_guarded(encoded: bytes) -> Request:
        if len(encoded) > bounds.bytes_max:
            said = f"the request has more than {bounds.bytes_max} bytes"
            return RequestRefused(grpc.StatusCode.RESOURCE_EXHAUSTED, said)
        if _has_more(encoded, beginnings, bounds.items_max):
            return RequestRefused(grpc.StatusCode.RESOURCE_EXHAUSTED, "the request has too many items")
        try:
            return decode(encoded)
        except DecodeError:
            return RequestRefused(grpc.StatusCode.INTERNAL, "the request cannot be decoded")

    return decode_guarded


def guard_answer(decode: Callable[[bytes], M], bounds: Bounds) -> Callable[[bytes], M | None]:
    """Return a version of ``decode`` for the responses of a peer: None for one beyond the limits.

    Unknown fields are dropped, or they would be passed on to whoever receives the response.
    """
    beginnings = _find_beginnings(decode)

    def decode_guarded(encoded: bytes) -> M | None:
        if len(encoded) > bounds.bytes_max or _has_more(encoded, beginnings, bounds.items_max):
            return None
        answer = decode(encoded)
        answer.DiscardUnknownFields()
        return answer

    return decode_guarded


def _has_more(encoded: bytes, beginnings: bytes, items_max: int) -> bool:
    """Tell whether more than ``items_max`` bytes are among ``beginnings``, in at most one pass."""
    return len(encoded) > items_max and len(encoded) - len(encoded.translate(None, beginnings)) > items_max


def _find_beginnings(decode: Callable[[bytes], Any]) -> bytes:
    """Return the bytes that can start an item in what ``decode`` (`Message.FromString`) reads."""
    numbers = set(_find_lists(decode.__self__.DESCRIPTOR, set()))  # type: ignore[attr-defined]
    shortest = [number << 3 | _LENGTH_FIRST for number in numbers]
    # Field numbers may be encoded with more bytes than they need.
    return bytes([*shortest, *(first | _MORE_FOLLOWS for first in shortest)])


def _find_lists(message: Descriptor, seen: set[str]) -> Iterator[int]:
    """Yield the numbers of the repeated message fields, at any depth."""
    if message.full_name in seen:
        return
    seen.add(message.full_name)
    for field in message.fields:
        if field.message_type is not None:
            if field.is_repeated:
                yield field.number
            yield from _find_lists(field.message_type, seen)


def demand_message(request: Request) -> Message:
    """Return the message; raises the refusal if there is none."""
    if isinstance(request, RequestRefused):
        raise request
    return request
