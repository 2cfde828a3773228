"""Partial network partitions: when a follower takes the lease from a leader that cannot reach all of its peers.

The gateway's peers are the banks, and a bank's only peer is the gateway's leader. A leader lists the peers that it
cannot reach in an `Offer`. Each follower probes the peers itself, and accepts the offer only if it can reach more
peers than the leader can. A peer that is down is unreachable for every replica, so it does not cause a failover.

    peers that only the follower can reach         how long the follower waits before it accepts
    ---------------------------------------------  ------------------------------------------------------
    the gateway                                    `SHORT_WAIT_MS`; never while the gateway is suspended
    several banks, which are also a majority of    `SHORT_WAIT_MS`
    the banks that respond
    fewer banks than that                          `LONG_WAIT_MS`; never while all of them are suspended

A faulty bank could force one failover after another by dropping the packets of whichever replica is the leader. To
prevent this, a peer that has caused a failover is *suspended*, which means that it cannot cause another failover
for `SUSPENSION_MS`. The new leader passes the suspension on in its own offers.
"""

from collections.abc import Set

from nodes.core.process_names import GATEWAY
from nodes.core.replication.lease import Offer

SHORT_WAIT_MS = 2000
"""The shorter wait before a failover.

When a peer comes back, the leader and a follower both notice within this time of each other, so a restart does not
cause a failover.
"""
LONG_WAIT_MS = 5000
"""The longer wait before a failover.

It gives a bank time to fail over itself, which does not interrupt the payments of other banks.
"""
SUSPENSION_MS = 3_600_000
_OFFER_GAP_MS = 1000
"""If a leader has made no offer for this long, it is assumed to have reached all its peers in the meantime."""
_NAMES_MAX = 64
"""The maximum number of peers in an offer, which must fit into a PostgreSQL notification."""


class PartitionRule:
    """Decides which offers one replica makes and accepts.

    The object is kept across changes of leadership. All times come from a monotonic clock.
    """

    def __init__(self) -> None:
        self._suspended_until_ms: dict[str, int] = {}
        self._gained_at_ms: dict[str, int] = {}
        """The peers that this follower can reach and the leader cannot, with the time when that began."""
        self._offered_at_ms = 0

    def make_offer(self, peers: Set[str], reached: Set[str], now_ms: int) -> Offer:
        """Return the offer that a leader makes when it can reach only the peers in ``reached``.

        The offer is empty if the leader can reach all of its ``peers``.
        """
        unreachable = tuple(sorted(peers - reached)[:_NAMES_MAX])
        if not unreachable:
            return Offer()
        suspended = tuple(peer for peer in unreachable if self._is_suspended(peer, now_ms))
        return Offer(unreachable=unreachable, suspended=suspended, reached_count=len(peers & reached))

    def should_accept(self, offer: Offer, reached: Set[str], now_ms: int) -> bool:
        """Record an offer that has just arrived, and return whether this follower should accept it.

        ``reached`` contains the peers that this follower can reach.
        """
        earlier = self._gained_at_ms if now_ms - self._offered_at_ms <= _OFFER_GAP_MS else {}
        gained = reached & set(offer.unreachable) if len(reached) > offer.reached_count else set()
        self._gained_at_ms = {peer: earlier.get(peer, now_ms) for peer in gained}
        self._offered_at_ms = now_ms
        waited_ms = {peer: now_ms - since_ms for peer, since_ms in self._gained_at_ms.items()}
        if self._is_majority(offer, reached):
            return sum(ms >= SHORT_WAIT_MS for ms in waited_ms.values()) > 1
        return any(
            ms >= (SHORT_WAIT_MS if peer == GATEWAY else LONG_WAIT_MS)
            for peer, ms in waited_ms.items()
            if peer not in offer.suspended and not self._is_suspended(peer, now_ms)
        )

    def record_takeover(self, offer: Offer, reached: Set[str], now_ms: int) -> None:
        """Record that this follower has taken the lease.

        Call this after `should_accept`, with the same arguments.
        """
        if not self._is_majority(offer, reached):
            self._suspended_until_ms |= dict.fromkeys(self._gained_at_ms, now_ms + SUSPENSION_MS)
        self._gained_at_ms = {}

    def record_gateway_connected(self) -> None:
        """Lift the gateway's suspension, because this bank's failover has restored the connection."""
        self._suspended_until_ms.pop(GATEWAY, None)

    def _is_majority(self, offer: Offer, reached: Set[str]) -> bool:
        return len(self._gained_at_ms) > 1 and len(reached) > 2 * offer.reached_count

    def _is_suspended(self, peer: str, now_ms: int) -> bool:
        return now_ms < self._suspended_until_ms.get(peer, now_ms)
