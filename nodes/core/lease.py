"""Leader election: when a replica may take the lease from another.

The leader renews the lease by changing it. A follower that has seen no change for the lease's duration, on its own
monotonic clock, may take it. Safety depends on no clock: the database rejects every write of a former holder.

Source: Kubernetes' client-go, package leaderelection, for the timing; Temporal's shard range id, for the fence.
"""

from nodes.core.models import Record


class Lease(Record, frozen=True):
    """The lease of one node, as stored in its database."""

    holder: str
    """The fencing token: random for each attempt to take the lease. Empty if the lease is free."""
    address: str
    """host:port of the holder, to which followers forward. Empty if the holder is a command, not a replica."""
    renewals: int
    """Changes with every write."""


class LeaseTimer:
    """Measures for how long a follower has seen the lease unchanged."""

    def __init__(self, duration_ms: int) -> None:
        self._duration_ms = duration_ms
        self._seen: Lease | None = None
        self._seen_at_ms = 0

    def may_take(self, lease: Lease, now_ms: int) -> bool:
        """Record that ``lease`` was just read, and return whether it is free or has expired."""
        if lease != self._seen:
            self._seen, self._seen_at_ms = lease, now_ms
        return not lease.holder or now_ms - self._seen_at_ms >= self._duration_ms
