"""Leader election: when a replica may take the lease from another.

The leader renews the lease by changing it. A follower that has seen no change for the lease's duration, on its own
monotonic clock, may take it. Safety depends on no clock: the database rejects every write of a former holder.

A leader that is unfit to lead offers its lease, and keeps leading until a fit follower accepts the offer. The
lease therefore moves only if another replica can do better. An unfit follower accepts no offer, and waits longer
than the others before it takes a free or expired lease.

Source: Kubernetes' client-go, package leaderelection, for the timing; Temporal's shard range id, for the fence.
"""

from nodes.core.models import Record

UNFIT_DELAY_MS = 1000
"""The head start of fit followers. If there is none, an unfit replica leads, so that it can report its problem."""


class Lease(Record, frozen=True):
    """The lease of one node, as stored in its database."""

    holder: str
    """The fencing token: random for each attempt to take the lease. Empty if the lease is free."""
    address: str
    """host:port of the holder, to which followers forward. Empty if the holder is a command, not a replica."""
    renewals: int
    """Changes with every write."""


class Offer(Record, frozen=True):
    """A leader's request that a follower take its lease. The leader repeats it for as long as it applies."""

    unfit_reason: str = ""
    """Why the leader cannot do its work, in one line."""
    unreachable: tuple[str, ...] = ()
    """The peers that the leader cannot reach. `nodes.core.partitions` explains this field and the next two."""
    suspended: tuple[str, ...] = ()
    """Those of them that have recently caused a failover."""
    reached_count: int = 0
    """The number of peers that the leader reaches."""


class LeaseTimer:
    """Measures for how long a follower has seen the lease unchanged."""

    def __init__(self, duration_ms: int) -> None:
        self._duration_ms = duration_ms
        self._seen: Lease | None = None
        self._seen_at_ms = 0

    def may_take(self, lease: Lease, now_ms: int, *, is_fit: bool = True) -> bool:
        """Record that ``lease`` was just read, and return whether it is free or has expired.

        Unless this replica ``is_fit``, the lease must have been free or expired for `UNFIT_DELAY_MS`.
        """
        if lease != self._seen:
            self._seen, self._seen_at_ms = lease, now_ms
        unchanged_ms = now_ms - self._seen_at_ms - (0 if is_fit else UNFIT_DELAY_MS)
        return unchanged_ms >= self._duration_ms if lease.holder else unchanged_ms >= 0
