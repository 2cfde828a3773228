"""Counts the calls of each certificate, and has them wait if it must give way (`right_of_way`).

Asking for the node's health without end is slowed even if nobody else is there.
"""

from collections.abc import Callable

from nodes.core.names import PeerKind
from nodes.runtime.floods.capacity import UNARY_CALLS_MAX, Capacity
from nodes.runtime.floods.debts import Debts
from nodes.runtime.floods.pace import Pace
from nodes.runtime.floods.right_of_way import Requester, RightOfWay
from nodes.runtime.tls import Peer

_FEW_AT_ONCE, _FEW_EACH_S = 100, 1500.0
"""Calls that are answered on the spot are never in flight together, so their rate counts as well."""
_CALLERS_MAX = 1000
_WATCHES_AT_ONCE = 16
_RESTS_AFTER_WATCHES = 12
"""Beginning a call is a small part of its work. The remainder follows, and happens during the rest."""


class Crowding:
    """Decides which calls wait. ``clock`` gives monotonic seconds. For one event loop."""

    def __init__(self, right_of_way: RightOfWay, clock: Callable[[], float]) -> None:
        self._right_of_way = right_of_way
        self._called = Debts(clock, melts_each_s=_FEW_EACH_S, debtors_max=_CALLERS_MAX)
        self._watches = Pace(_WATCHES_AT_ONCE, rests=_RESTS_AFTER_WATCHES)
        self._waiting = Capacity("calls", None, UNARY_CALLS_MAX // 2)

    async def wait(self, peer: Peer, served: int, *, is_watch: bool) -> None:
        """Return when a call may join the ``served`` ones that its certificate has in flight.

        The gateway never waits, since it calls for all clients.
        Raises `RequestRefused` if too many calls of the certificate wait already.
        """
        if peer.kind is PeerKind.GATEWAY:
            return
        holder, client, way = peer.holder, Requester(peer.holder), self._right_of_way
        way.count(client, served + self._waiting.count(holder) + 1)
        if self._called.owe(holder) > _FEW_AT_ONCE:
            self._called.keep(holder, 0)
            way.count(client, _FEW_AT_ONCE)
        if way.is_crowd(client) if is_watch else way.must_give_way(client):
            self._waiting.take(holder)
            try:
                await (self._watches.begin(1, holder) if is_watch else way.give_way(client))
            finally:
                self._waiting.give_back(holder)
