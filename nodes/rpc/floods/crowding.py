"""Counts the calls of each certificate and of each of its users, and has crowds wait (`right_of_way`).

Asking for the node's health without end is slowed even if nobody else is there.
"""

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from interbank.names import PeerKind
from nodes.common.newest import keep_newest
from nodes.rpc.floods.capacity import UNARY_CALLS_MAX, Capacity, count_down
from nodes.rpc.floods.debts import Debts
from nodes.rpc.floods.pace import Pace
from nodes.rpc.floods.right_of_way import Requester, RightOfWay
from nodes.security.tls import Peer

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
        self._calls: Counter[Requester | str] = Counter()
        """Waiting or in flight, by client and by connection."""
        self._called = Debts(clock, melts_each_s=_FEW_EACH_S, debtors_max=_CALLERS_MAX)
        self._users: dict[tuple[str, str], str] = {}
        """By certificate and token, the newest last. A call waits before its token is checked, which is work."""
        self._watches = Pace(_WATCHES_AT_ONCE, rests=lambda _: _RESTS_AFTER_WATCHES)
        self._waiting = Capacity("calls", None, UNARY_CALLS_MAX // 2)

    @contextmanager
    def count(self, peer: Peer, connection: str, token: str) -> Iterator[Requester]:
        """Count a call for as long as the context lasts; yield whose it seems to be, which proves nothing.

        The gateway is never counted, since it calls for all clients.
        """
        client = Requester(peer.holder, self._users.get((peer.holder, token), ""))
        counted = () if peer.kind is PeerKind.GATEWAY else {client, Requester(peer.holder)}
        self._calls[connection] += 1
        for each in counted:
            self._calls[each] += 1
            self._right_of_way.count(each, self._calls[each])
            if self._called.owe(each) > _FEW_AT_ONCE:
                self._called.keep(each, 0)
                self._right_of_way.count(each, _FEW_AT_ONCE)
        try:
            yield client
        finally:
            # Again, or a crowd would be forgotten while its calls wait, and begin its next burst unhindered.
            for each in counted:
                self._right_of_way.count(each, self._calls[each])
            for key in (connection, *counted):
                count_down(self._calls, key)

    async def wait(self, client: Requester, *, is_watch: bool) -> None:
        """Return when a counted call may begin; raises `RpcError` if too many of its certificate wait."""
        holder, way = client.holder, self._right_of_way
        if way.is_crowd(Requester(holder)) if is_watch else way.must_give_way(client):
            self._waiting.take(holder)
            try:
                await (self._watches.begin(1, holder) if is_watch else way.give_way(client))
            finally:
                self._waiting.give_back(holder)

    def begun(self, client: Requester, connection: str, token: str) -> None:
        """Record that a counted call is served, and that its ``token`` is that of ``client``."""
        self._right_of_way.claim(client, is_alone=self._calls[connection] <= self._calls[client])
        keep_newest(self._users, (client.holder, token), client.user, _CALLERS_MAX)
