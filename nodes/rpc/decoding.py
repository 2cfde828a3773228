"""Decodes the bytes of a request into a message within the limits of its method, or into a refusal.

gRPC itself would send the caller its parser's error, as UNKNOWN. It would also parse a message of any size that it
lets through, before anyone could look at it.
"""

from collections.abc import Callable, Iterator
from itertools import accumulate
from typing import Any, NamedTuple, TypeVar

import grpc
from google.protobuf.descriptor import Descriptor
from google.protobuf.message import DecodeError, Message

from nodes.rpc.errors import RpcError

STREAM_BYTES_MAX = 4 * 1024 * 1024
"""Limit for one message of a stream: some 20,000 payments with short memos."""
_VARINT, _LENGTH_FIRST = 0, 2
_FIXED_BYTES = {1: 8, 5: 4}
"""The wire types, in the lowest three bits of the tag before each field (protobuf.dev, Encoding)."""
_MORE_FOLLOWS = 0x80
_TAG_BYTES_MAX, _LENGTH_BYTES_MAX, _VARINT_BYTES_MAX = 2, 4, 10
_OTHER_FIELD_ITEMS = 32
"""What a field beside the items counts as: real messages have few, and thousands would take long to count."""
_SMALL_BYTES = 4096

_Ways = dict[int, "_Ways"]
"""The numbers of a message's fields that are lists of messages or lead to one, each with the same for its type."""

M = TypeVar("M", bound=Message)
Request = Message | RpcError
"""A message, or why there is none. gRPC decodes before a refusal can be raised, so it is passed on as a value."""


class Bounds(NamedTuple):
    """The limits for a message. An empty item of two bytes takes two hundred in memory.

    A message passes if at most ``items_max`` of its bytes can start an item. Otherwise its items are counted one
    by one, which is slow: ``counted_max`` is only a little more than any real message has.
    """

    bytes_max: int
    items_max: int
    counted_max: int


UNARY = Bounds(64 * 1024, 8 * 1024, 1200)
STREAM = Bounds(STREAM_BYTES_MAX, 64 * 1024, 5000)
UNARY_ANSWER = UNARY._replace(bytes_max=512 * 1024)
STREAM_ANSWER = STREAM._replace(counted_max=40_000)


class Unreadable(RpcError):
    """The refusal of a request that was examined, which takes time in proportion to its ``size`` in bytes."""

    def __init__(self, code: grpc.StatusCode, message: str, size: int) -> None:
        super().__init__(code, message)
        self.size = size


def guard(decode: Callable[[bytes], Message], bounds: Bounds) -> Callable[[bytes], Request]:
    """Return a version of ``decode`` for untrusted bytes, which never raises."""
    items, too_much = _ItemCount(decode, bounds), grpc.StatusCode.RESOURCE_EXHAUSTED

    def decode_guarded(encoded: bytes) -> Request:
        size = len(encoded)
        if size > bounds.bytes_max:
            return RpcError(too_much, f"the request has more than {bounds.bytes_max} bytes")
        if items.is_too_high(encoded):
            return Unreadable(too_much, "the request has too many items", size)
        try:
            message = decode(encoded)
        except DecodeError:
            return Unreadable(grpc.StatusCode.INTERNAL, "the request cannot be decoded", size)
        needed = message.ByteSize() if size > _SMALL_BYTES else size
        if 2 * needed < size:
            return Unreadable(too_much, "most of the request is fields that later ones replace", size)
        # What was replaced stays in the message's memory, at up to ten times its size.
        return decode(message.SerializeToString()) if needed < size else message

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
            counts = accumulate(_walk(memoryview(encoded), self._ways))
            return any(count > self._bounds.counted_max for count in counts)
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


def _walk(encoded: memoryview, ways: _Ways) -> Iterator[int]:
    """Yield what each field counts as, also in fields that can hold items. Raises LookupError and ValueError."""
    at = 0
    while at < len(encoded):
        tag, at = _read_varint(encoded, at, _TAG_BYTES_MAX)
        number, wire_type = tag >> 3, tag & 7
        yield 1 if number in ways and wire_type == _LENGTH_FIRST else _OTHER_FIELD_ITEMS
        if wire_type == _LENGTH_FIRST:
            size, at = _read_varint(encoded, at, _LENGTH_BYTES_MAX)
            if ways.get(number):
                yield from _walk(encoded[at : at + size], ways[number])
            at += size
        elif wire_type == _VARINT:
            _, at = _read_varint(encoded, at, _VARINT_BYTES_MAX)
        else:
            at += _FIXED_BYTES[wire_type]


def _read_varint(encoded: memoryview, start: int, bytes_max: int) -> tuple[int, int]:
    """Return the number that begins at a position, and the position after it."""
    number = 0
    for index in range(bytes_max):
        byte = encoded[start + index]
        number |= (byte & ~_MORE_FOLLOWS) << 7 * index
        if byte < _MORE_FOLLOWS:
            return number, start + index + 1
    raise ValueError("a number is longer than any encoder makes it")


def require_message(request: Request) -> Message:
    """Return the message; raises the refusal if there is none."""
    if isinstance(request, RpcError):
        raise request
    return request
