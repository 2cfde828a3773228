"""Makes callers with many calls at once give way to clients with few.

A payment takes some twenty iterations of the event loop. In a node that works as fast as it can, each of them also
does the work of other calls, and the payment takes eight times as long. So while a client with few calls is at
work, the calls of those with many begin in small groups, with a rest after each. That costs them about half of
their speed. Without such a client nobody waits, except for asking for the node's health without end.
"""

from collections.abc import Callable

from nodes.core.names import PeerKind
from nodes.runtime.floods.capacity import UNARY_CALLS_MAX, Capacity
from nodes.runtime.floods.debts import Debts
from nodes.runtime.floods.lately import Lately
from nodes.runtime.floods.pace import Pace
from nodes.runtime.tls import Peer

_FEW = 8
"""Calls in flight."""
_FEW_AT_ONCE, _FEW_EACH_S = 100, 1500.0
"""Calls that are answered on the spot are never in flight together, so their rate counts as well."""
_CALLERS_MAX = 1000
_CROWDING_FOR_S = 2.0
_BEGUN_AT_ONCE = 16
"""They share a turn and its syncs. One by one, they would get a third as far and be nearly as much in the way."""
_RESTS = 12
"""Beginning a call is a small part of its work. The remainder follows, and happens during the rest."""


class Crowding:
    """Decides which calls wait. ``clock`` gives monotonic seconds. For one event loop."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._called = Debts(clock, melts_each_s=_FEW_EACH_S, debtors_max=_CALLERS_MAX)
        self._crowding_for_s = Debts(clock, melts_each_s=1, debtors_max=_CALLERS_MAX)
        self._with_few = Lately(clock)
        self._pace = Pace(_BEGUN_AT_ONCE, rests=_RESTS)
        self._waiting = Capacity("calls", None, UNARY_CALLS_MAX // 2)

    async def wait(self, peer: Peer, served: int, *, is_watch: bool) -> None:
        """Return when a call may join the ``served`` ones that its certificate has in flight.

        The gateway never waits, since it calls for all clients. Nobody waits for a client that only watches.
        Raises `RequestRefused` if too many calls of the certificate wait already.
        """
        holder = peer.holder
        if peer.kind is PeerKind.GATEWAY:
            return
        if not self._is_crowding(holder, served):
            if peer.kind is PeerKind.CLIENT and not is_watch:
                self._with_few.note(holder)
        elif is_watch or self._with_few.has_other_than(holder):
            self._waiting.take(holder)
            try:
                await self._pace.begin(1, holder)
            finally:
                self._waiting.give_back(holder)

    def has_many(self, holder: str) -> bool:
        """Return whether a certificate had many calls a moment ago."""
        return bool(self._crowding_for_s) and self._crowding_for_s.owe(holder, 0) > 0

    def _is_crowding(self, holder: str, served: int) -> bool:
        """Count a call; return whether its certificate has many, or had a moment ago."""
        if self._called.owe(holder) <= _FEW_AT_ONCE and served + self._waiting.count(holder) < _FEW:
            return self.has_many(holder)
        self._called.keep(holder, 0)
        self._crowding_for_s.keep(holder, _CROWDING_FOR_S)
        self._with_few.forget(holder)
        return True
