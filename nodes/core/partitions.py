"""Partial partitions: when a follower takes the lease from a leader that cannot reach all of its peers.

The peers of a gateway are the banks, and the only peer of a bank is the gateway's leader. A leader names the peers
that it cannot reach in an `Offer`. Each follower probes the peers itself, and accepts only if it reaches more of
them than the leader. A peer that is down is unreachable for every replica, and so causes no failover.

    only the follower reaches                      the follower accepts after
    ---------------------------------------------  ------------------------------------------------
    the gateway                                    `SHORT_WAIT_MS`, unless the gateway is suspended
    several banks, and most of those that respond  `SHORT_WAIT_MS`
    fewer banks                                    `LONG_WAIT_MS`, unless all of them are suspended

A bank can drop the packets of whichever replica leads. A peer that has caused a failover is therefore suspended:
it cannot cause another for `SUSPENSION_MS`. The new leader passes the suspension on in its own offers.
"""

from collections.abc import Set

from nodes.core.lease import Offer
from nodes.core.records import GATEWAY

SHORT_WAIT_MS = 2000
"""A peer that comes back is noticed by the leader and by a follower less than this time apart."""
LONG_WAIT_MS = 5000
"""This leaves a bank the time to fail over itself, which interrupts no other bank's payments."""
SUSPENSION_MS = 3_600_000
_OFFER_GAP_MS = 1000
"""A leader that has made no offer for this long has reached its peers meanwhile."""
_NAMES_MAX = 64
"""An offer must fit into a notification of PostgreSQL."""


class PartitionRule:
    """The offers that one replica makes and accepts. It outlasts terms. Times are of a monotonic clock."""

    def __init__(self) -> None:
        self._suspended_until_ms: dict[str, int] = {}
        self._gained_at_ms: dict[str, int] = {}
        """Since when this follower has reached each peer that the leader does not reach."""
        self._offered_at_ms = 0

    def make_offer(self, peers: Set[str], reached: Set[str], now_ms: int) -> Offer:
        """Return the offer of a leader that has ``reached`` some of its ``peers``; empty if it reaches all."""
        unreachable = tuple(sorted(peers - reached)[:_NAMES_MAX])
        if not unreachable:
            return Offer()
        suspended = tuple(peer for peer in unreachable if self._is_suspended(peer, now_ms))
        return Offer(unreachable=unreachable, suspended=suspended, reached_count=len(peers & reached))

    def should_accept(self, offer: Offer, reached: Set[str], now_ms: int) -> bool:
        """Record an offer that has just arrived, and return whether a follower that has ``reached`` accepts."""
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
        """Record that this follower has taken the lease, after `should_accept` with the same arguments."""
        if not self._is_majority(offer, reached):
            self._suspended_until_ms |= dict.fromkeys(self._gained_at_ms, now_ms + SUSPENSION_MS)
        self._gained_at_ms = {}

    def record_gateway_connected(self) -> None:
        """End the gateway's suspension, because the failover of this bank has helped."""
        self._suspended_until_ms.pop(GATEWAY, None)

    def _is_majority(self, offer: Offer, reached: Set[str]) -> bool:
        return len(self._gained_at_ms) > 1 and len(reached) > 2 * offer.reached_count

    def _is_suspended(self, peer: str, now_ms: int) -> bool:
        return now_ms < self._suspended_until_ms.get(peer, now_ms)
