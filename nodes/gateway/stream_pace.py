"""How fast the payments of PayMany streams begin, so that somebody who pays one at a time does not wait for them.

A turn over thousands of payments takes a tenth of a second, and so does every payment that is in it or behind it.
While somebody has the right of way (`nodes.rpc.floods.right_of_way`), those of a user with many therefore
begin in slices. Otherwise they begin at once.

The limit is on time, not on payments in flight: those with a bank that is slow or far away cost nothing while they
wait, and must not hold up the next ones.
"""

from collections import Counter
from collections.abc import Sized

from nodes.rpc.floods.capacity import count_down
from nodes.rpc.floods.pace import Pace
from nodes.rpc.floods.right_of_way import Requester, RightOfWay

_ITEMS_AT_ONCE = 4096
"""Payments of all streams that begin at once, which is one full message: some 80 ms."""
_ITEMS_EACH_STREAM = 64
"""How many payments a message counts as, at least, for each open stream. Many streams with small messages would
otherwise each have one read in every iteration of the event loop, in which gRPC accepts a single call."""


class StreamPace:
    """The pace of the open ``streams`` of one gateway. For one event loop."""

    def __init__(self, streams: Sized, right_of_way: RightOfWay) -> None:
        self._streams = streams
        self._right_of_way = right_of_way
        self._whole = Pace(_ITEMS_AT_ONCE)
        self._giving_way: Counter[Requester] = Counter()
        """Streams that wait. They count, or a flood with a stream for each payment would seem small meanwhile."""

    def cut(self, client: Requester, items: int) -> int:
        """Return how many of ``items`` payments of ``client`` may begin together at this moment."""
        way = self._right_of_way
        return min(items, way.payments_at_once) if way.must_give_way(client) else items

    async def process_batch(self, client: Requester, items: int, in_flight: int) -> int:
        """Wait until ``client`` may begin some of ``items`` payments, or be sent refusals; return how many.

        It has ``in_flight`` payments besides these.
        """
        self._right_of_way.count(client, items + in_flight + self._giving_way[client])
        self._right_of_way.claim(client)
        if self._right_of_way.must_give_way(client):
            items = min(items, self._right_of_way.payments_at_once)
            self._giving_way[client] += 1
            try:
                await self._right_of_way.give_way(client, items)
            finally:
                count_down(self._giving_way, client)
        else:
            await self._whole.begin(max(items, _ITEMS_EACH_STREAM * len(self._streams)), client.user)
        return items
