"""Limits how many calls a node carries at once, and how many of them one certificate may have.

Calls beyond the limit are refused at once with a retry hint: a queue would only make everyone wait.
One certificate gets at most half of the places, so a client gone wild leaves the other half to all others.
"""

import math
from collections import Counter
from typing import TypeVar

import grpc

from nodes.rpc.errors import RpcError

Key = TypeVar("Key")
UNARY_CALLS_MAX = 2000
STREAMS_MAX = 256
_RETRY_AFTER_S = 0.5


class Capacity:
    """The places for one kind of call, such as ``streams``. For one event loop.

    One certificate may take half of them, or ``places_each``. With ``places`` None, only that share is limited.
    """

    def __init__(self, kind: str, places: int | None, places_each: int = 0) -> None:
        self._kind = kind
        self._places = math.inf if places is None else places
        self._places_each = places_each or max(1, (places or 0) // 2)
        self._taken = 0
        self._taken_by: Counter[str] = Counter()

    def require_room(self) -> None:
        """Raise `RpcError` if all places are taken. Cheap, and needs to know nothing about the caller."""
        if self._taken >= self._places:
            raise _refuse(f"this node has too many {self._kind} in progress; try again later")

    def take(self, holder: str) -> None:
        """Take a place for ``holder``.

        Raises `RpcError` if all places are taken, or if the certificate already has its share.
        """
        self.require_room()
        taken = self._taken_by[holder]
        if taken >= self._places_each:
            raise _refuse(f"this certificate has too many {self._kind} in progress; try again later")
        self._taken += 1
        self._taken_by[holder] = taken + 1

    def give_back(self, holder: str) -> None:
        """Give back one of the places that ``holder`` has taken."""
        self._taken -= 1
        count_down(self._taken_by, holder)


def count_down(counts: Counter[Key], key: Key) -> None:
    """Subtract one, and forget a key that reaches zero: callers come and go without end."""
    counts[key] -= 1
    if not counts[key]:
        del counts[key]


def _refuse(said: str) -> RpcError:
    return RpcError(grpc.StatusCode.RESOURCE_EXHAUSTED, said, retry_after_s=_RETRY_AFTER_S)
