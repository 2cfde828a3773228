"""Makes clients with many requests at once, crowds, give way to those with few.

A payment takes some twenty iterations of the event loop and three turns with a sync each. In a node that works as
fast as it can, each of them also does the work of others: beside single calls the payment takes eight times as
long, beside bulk twenty times. So while a client with few requests is at work, those of crowds begin in small
batches, each in a gap between other payments. A payment then meets one small batch at most. Without such a client
nobody waits.

`crowding` counts the requests that come as calls, `nodes.gateway.stream_pace` those that come on streams,
and `nodes.gateway.api.payments` large pages of history.
"""

import math
import time
from collections.abc import Callable
from typing import NamedTuple
from weakref import WeakValueDictionary

from nodes.common.newest import keep_newest
from nodes.rpc.floods.pace import Pace

CROWD_BATCH = 2
"""Calls that begin together, unless the operator has chosen otherwise: 1 to 2 ms of the gateway's work."""
_PAYMENTS_AS_ONE_CALL = 6
"""So many payments on a stream cost as much as one in a call of its own."""
_RESTS_MIN, _RESTS_AFTER_ONE = 2, 16
"""How much longer a rest is than the work before it. Small batches are chosen for the sake of others' latency, and
long rests slow them further on a machine that is short of processors."""
_BACKLOG_BATCHES, _RESTS_WITH_BACKLOG = 100, 4
"""While more than so many batches of a certificate wait, its rests are longer by this factor, since others have
also paid for accepting them. With the usual batch, one or two connections cannot carry that many calls."""
FEW = 8
"""Requests in flight."""
MUCH_LARGER = 8
"""A crowd gives way to one so many times smaller, too. Behind a flood, the requests of a steady client pile up
until it is a crowd itself, and it would never get out of there."""
_STANDS_OUT = 64
"""Among the users of one certificate, a crowd gives way only with so many requests, or half of them all. In a busy
shop, somebody or other always has a few more than `FEW`."""
_HALVED_AFTER_S = 0.5
"""How a crowd is forgotten. It stays one between its bursts."""
_CROWDS_MAX = 1000
_CLAIM_MIN_S, _CLAIM_MAX_S = 1.0, 5.0
"""A claim lasts as long as its client has been at work with few requests, within these bounds. Whoever looked at a
balance before a bulk run, or made the run before, has probably left."""
_CLAIMS_MAX = 8
"""The smallest would answer the question, if it never ended."""
_IN_FORCE_FOR_S = 0.25
_TOLD_EVERY_S = 60.0


class Requester(NamedTuple):
    """A user with a certificate; with an empty ``user``, everybody with that certificate."""

    holder: str
    user: str = ""

    def covers(self, other: "Requester") -> bool:
        """Return whether ``other`` is this client, or one of its users."""
        return self.holder == other.holder and self.user in ("", other.user)


class _Claim(NamedTuple):
    """To the right of way, by a client that began to work at ``since_s``. Sizes are in requests, and 0 for few."""

    size: float
    """As other certificates see it: that of its certificate counts, too."""
    own_size: float
    since_s: float
    until_s: float


class RightOfWay:
    """Who has it at one node, and the pace of those who give way. For one event loop.

    ``batch`` calls of a certificate begin together. ``is_busy`` tells whether the node has payments in flight, and
    ``clock`` gives monotonic seconds.
    """

    def __init__(
        self,
        batch: int = CROWD_BATCH,
        is_busy: Callable[[], bool] = lambda: False,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.batch = batch
        self.payments_at_once = batch * _PAYMENTS_AS_ONE_CALL
        """The size of a batch of payments from streams."""
        self.on_giving_way: Callable[[Requester], None] = lambda _: None
        """Called with a crowd that gives way, at most once a minute."""
        self._is_busy = is_busy
        self._clock = clock
        self._paces = WeakValueDictionary[str, Pace]()
        """One for each certificate. In a common one, a flood would leave too little for an honest crowd."""
        self._crowds: dict[Requester, tuple[int, float]] = {}
        """The requests of each at its peak, and when that was. The newest comes last."""
        self._claims: dict[Requester, _Claim] = {}
        self._gave_way_s = self._told_s = -math.inf

    def count(self, client: Requester, requests: int) -> None:
        """Record that ``client`` has so many requests in flight or waiting."""
        if requests <= FEW:
            return
        now_s = self._clock()
        if requests > self._measure(client, now_s):
            keep_newest(self._crowds, client, (requests, now_s), _CROWDS_MAX)

    def claim(self, client: Requester, *, is_alone: bool = True) -> None:
        """Record that ``client`` is at work, so that much larger crowds give way to it.

        Unless it ``is_alone`` on its connection, it is part of a program that would only give way to itself.
        """
        now_s = self._clock()
        own, size = self._measure_both(client, now_s)
        own = own if is_alone else size
        last = self._claims.get(client)
        since_s = last.since_s if last and not own and now_s < last.until_s + _CLAIM_MAX_S else now_s
        until_s = now_s + min(max(now_s - since_s, _CLAIM_MIN_S), _CLAIM_MAX_S)
        self._claims[client] = _Claim(size, own, since_s, until_s)
        if len(self._claims) > _CLAIMS_MAX:
            ranks = ((claim.until_s <= now_s, claim, each) for each, claim in self._claims.items())
            del self._claims[max(ranks)[-1]]

    def has_claim(self, client: Requester) -> bool:
        """Return whether ``client`` counts as being at work."""
        claim = self._claims.get(client)
        return claim is not None and self._clock() < claim.until_s

    def is_crowd(self, client: Requester) -> bool:
        """Return whether ``client`` had many requests a moment ago."""
        return self._measure(client, self._clock()) > 0

    def must_give_way(self, client: Requester) -> bool:
        """Return whether ``client`` or its certificate is a crowd, and somebody much smaller is at work."""
        now_s = self._clock()
        own, size = self._measure_both(client, now_s)
        stands_out = own >= min(size / 2, _STANDS_OUT)
        return size > 0 and any(
            claim.size * MUCH_LARGER <= size
            if other.holder != client.holder
            else stands_out and claim.own_size * MUCH_LARGER <= own
            for other, claim in self._claims.items()
            if now_s < claim.until_s and not client.covers(other)
        )

    async def give_way(self, client: Requester, payments: int = 0) -> None:
        """Return when ``client`` may begin one call, or so many ``payments`` of a stream.

        The users of a certificate take turns. A message on a stream counts as a call at least.
        """
        pace = self._paces.get(client.holder)
        if pace is None:
            pace = Pace(self.payments_at_once, rests=self._count_rests, is_busy=self._is_busy)
            self._paces[client.holder] = pace
        await pace.begin(max(payments, _PAYMENTS_AS_ONE_CALL), client.user)
        now_s = self._gave_way_s = self._clock()
        if now_s - self._told_s >= _TOLD_EVERY_S:
            self._told_s = now_s
            self.on_giving_way(client)

    def is_in_force(self) -> bool:
        """Return whether requests begin in batches at the moment."""
        return self._clock() - self._gave_way_s < _IN_FORCE_FOR_S

    def _count_rests(self, waiting: int) -> float:
        rests = max(_RESTS_MIN, _RESTS_AFTER_ONE / self.batch)
        return rests * _RESTS_WITH_BACKLOG if waiting > _BACKLOG_BATCHES * self.batch else rests

    def _measure_both(self, client: Requester, now_s: float) -> tuple[float, float]:
        """Return the size of ``client`` by itself, and as other certificates see it."""
        own = self._measure(client, now_s)
        return own, max(own, self._measure(Requester(client.holder), now_s))

    def _measure(self, client: Requester, now_s: float) -> float:
        """Return how many requests a crowd counts as having; 0 for a client with few."""
        peak, at_s = self._crowds.get(client, (0, now_s))
        size: float = peak * 0.5 ** ((now_s - at_s) / _HALVED_AFTER_S)
        return size if size > FEW else 0
