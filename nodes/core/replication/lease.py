"""Leader election: the rules that determine when one replica may take the lease from another.

The replica that holds a node's *lease* is its leader. The leader renews the lease by writing to it. A follower may
take the lease once it has seen no change for the lease's duration, measured on its own monotonic clock. Safety
does not depend on any clock, because the database rejects every write from a former holder.

A leader that is *unfit*, meaning that it cannot do its work, offers its lease to the followers. It continues to
lead until a fit follower accepts the offer, so the lease moves only if another replica can do better. An unfit
follower never accepts an offer, and waits longer than the other followers before it takes a free or expired lease.

Sources: the leaderelection package of Kubernetes' client-go, for the timing; Temporal's shard range ID, for the
fencing.
"""

from nodes.core.models import Record

UNFIT_DELAY_MS = 1000
"""How much longer an unfit follower waits before it takes the lease, which gives fit followers a head start.

If no follower is fit, an unfit replica becomes the leader, so that it can report its problem.
"""


class Lease(Record, frozen=True):
    """The lease of one node, as stored in its database."""

    holder: str
    """The fencing token, which is chosen at random for each attempt to take the lease.

    Empty if the lease is free.
    """
    address: str
    """The holder's host:port, to which followers forward calls.

    It is empty if the lease is held by a command instead of a replica.
    """
    renewals: int
    """A counter that changes with every write, so that followers can see that the lease is being renewed."""


class Offer(Record, frozen=True):
    """A leader's request for a follower to take over its lease.

    The leader repeats the offer for as long as the cause persists.
    """

    unfit_reason: str = ""
    """A one-line explanation of why the leader cannot do its work."""
    unreachable: tuple[str, ...] = ()
    """The peers that the leader cannot reach. `partitions` explains this field and the next two."""
    suspended: tuple[str, ...] = ()
    """The unreachable peers that have recently caused a failover."""
    reached_count: int = 0
    """The number of peers that the leader can reach."""


class LeaseTimer:
    """Measures how long a follower has seen the lease remain unchanged."""

    def __init__(self, duration_ms: int) -> None:
        self._duration_ms = duration_ms
        self._seen: Lease | None = None
        self._seen_at_ms = 0

    def may_take(self, lease: Lease, now_ms: int, *, is_fit: bool = True) -> bool:
        """Record that ``lease`` was just read, and return whether this replica may take it.

        A fit replica may take a lease that is free or has expired. If ``is_fit`` is false, the lease must have
        been free or expired for `UNFIT_DELAY_MS`.
        """
        if lease != self._seen:
            self._seen, self._seen_at_ms = lease, now_ms
        unchanged_ms = now_ms - self._seen_at_ms - (0 if is_fit else UNFIT_DELAY_MS)
        return unchanged_ms >= self._duration_ms if lease.holder else unchanged_ms >= 0
