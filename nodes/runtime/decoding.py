"""Decodes the bytes of a request into a message within the limits of its method, or into a refusal.

gRPC itself would send the caller its parser's error, as UNKNOWN. It would also parse a message of any size that it
lets through, before anyone could look at it.
"""

from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any, NamedTuple, TypeVar

import grpc
from google.protobuf.descriptor import Descriptor
from google.protobuf.message import DecodeError, Message

from nodes.runtime.refusal import RequestRefused

STREAM_BYTES_MAX = 4 * 1024 * 1024
"""Limit for one message of a stream: some 20,000 payments with short memos."""
_VARINT, _LENGTH_FIRST = 0, 2
_FIXED_BYTES = {1: 8, 5: 4}
"""The wire types, in the lowest three bits of the tag before each field (protobuf.dev, Encoding)."""
_MORE_FOLLOWS = 0x80

_Ways = dict[int, "_Ways"]
"""The numbers of a message's fields that are lists of messages or lead to one, each with the same for its type."""

M = TypeVar("M", bound=Message)
Request = Message | RequestRefused
"""A message, or why there is none. gRPC decodes before a refusal can be raised, so it is passed on as a value."""


class Bounds(NamedTuple):
    """The limits for a message. An empty item of two bytes takes two hundred in memory.

    A message passes if at most ``items_max`` of its bytes can start an item. Otherwise its fields are counted one
    by one, which is slow: ``fields_max`` is only about twice what any real message has.
    """

    bytes_max: int
    items_max: int
    fields_max: int


UNARY = Bounds(64 * 1024, 8 * 1024, 2 * 1024)
STREAM = Bounds(STREAM_BYTES_MAX, 64 * 1024, 8 * 1024)
UNARY_ANSWER = UNARY._replace(bytes_max=512 * 1024)
STREAM_ANSWER = STREAM._replace(fields_max=40 * 1024)


def guard(decode: Callable[[bytes], Message], bounds: Bounds) -> Callable[[bytes], Request]:
    """Return a version of ``decode`` for untrusted bytes, which never raises."""
    items = _ItemCount(decode, bounds)

    def decode_guarded(encoded: bytes) -> Request:
        if len(encoded) > bounds.bytes_max:
            said = f"the request has more than {bounds.bytes_max} bytes"
            return RequestRefused(grpc.StatusCode.RESOURCE_EXHAUSTED, said)
        if items.is_too_high(encoded):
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
    items = _ItemCount(decode, bounds)

    def decode_guarded(encoded: bytes) -> M | None:
        if len(encoded) > bounds.bytes_max or items.is_too_high(encoded):
            return None
        answer = decode(encoded)
        answer.DiscardUnknownFields()
        return answer

    return decode_guarded


class _ItemCount:
    """Tells whether an encoded message of one type has too many items, without decoding it."""

    def __init__(self, decode: Callable[[bytes], Any], bounds: Bounds) -> None:
        self._bounds = bounds
        message = decode.__self__.DESCRIPTOR  # type: ignore[attr-defined]  # it is `Message.FromString`
        self._ways = _find_ways(message)
        shortest = [number << 3 | _LENGTH_FIRST for number in _find_lists(message)]
        # Field numbers may be encoded with more bytes than they need.
        self._beginnings = bytes({*shortest, *(first | _MORE_FOLLOWS for first in shortest)})

    def is_too_high(self, encoded: bytes) -> bool:
        """Estimate first, which takes no time. Only an exact count can refuse: clients choose the bytes of ids."""
        items_max = self._bounds.items_max
        if len(encoded) <= items_max or len(encoded) - len(encoded.translate(None, self._beginnings)) <= items_max:
            return False
        try:
            return next(islice(_walk(memoryview(encoded), self._ways), self._bounds.fields_max, None), False)
        except (LookupError, ValueError):
            return True


def _find_ways(message: Descriptor) -> _Ways:
    ways = {}
    for field in message.fields:
        if field.message_type is not None:
            within = _find_ways(field.message_type)
            if field.is_repeated or within:
                ways[field.number] = within
    return ways


def _find_lists(message: Descriptor) -> Iterator[int]:
    """Yield the numbers of the repeated message fields, at any depth."""
    for field in message.fields:
        if field.message_type is not None:
            if field.is_repeated:
                yield field.number
            yield from _find_lists(field.message_type)


def _walk(encoded: memoryview, ways: _Ways) -> Iterator[bool]:
    """Yield True for each field, also for those in fields that can hold items. Raises LookupError, ValueError."""
    at = 0
    while at < len(encoded):
        yield True
        tag, at = _read_varint(encoded, at)
        if tag & 7 == _LENGTH_FIRST:
            size, at = _read_varint(encoded, at)
            if within := ways.get(tag >> 3):
                yield from _walk(encoded[at : at + size], within)
            at += size
        elif tag & 7 == _VARINT:
            _, at = _read_varint(encoded, at)
        else:
            at += _FIXED_BYTES[tag & 7]


def _read_varint(encoded: memoryview, at: int) -> tuple[int, int]:
    """Return the number that begins at a position, and the position after it."""
    number = 0
    for shift in range(0, 64, 7):
        byte = encoded[at]
        number, at = number | (byte & ~_MORE_FOLLOWS) << shift, at + 1
        if byte < _MORE_FOLLOWS:
            return number, at
    raise ValueError("a number has more than 64 bits")


def demand_message(request: Request) -> Message:
    """Return the message; raises the refusal if there is none."""
    if isinstance(request, RequestRefused):
        raise request
    return request
