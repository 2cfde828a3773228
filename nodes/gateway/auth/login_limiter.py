"""The rate limit on failed logins, which makes guessing passwords slow without locking users out.

Each attempt is charged to three leaky buckets before the password is verified, and refunded if it is correct:

- user and certificate: the tightest. It stops a guesser, but not the user on another certificate.
- certificate: stops password spraying across users.
- user: the loosest. Guessing from many certificates can delay that user by seconds.

Unknown users are counted like existing ones, so the limits do not reveal who has an account.
"""

import math
from collections.abc import Callable
from typing import NamedTuple

from nodes.common.limits import LeakyBuckets
from nodes.rpc.errors import ResourceExhausted


class FailureLimit(NamedTuple):
    """A leaky bucket that holds ``burst`` failures, and leaks one every ``interval_s`` seconds."""

    burst: int
    interval_s: float


PER_USER_AND_CERTIFICATE = FailureLimit(10, 15.0)
PER_CERTIFICATE = FailureLimit(24, 2.0)
PER_USER = FailureLimit(50, 2.0)

_BUCKETS_MAX = 10_000
"""Of each kind. A certificate fills one new bucket every 2 s, so it takes over a hundred to evict one early."""


class LoginLimiter:
    """The buckets of all users and clients. ``clock`` returns monotonic seconds.

    ``client`` is the identity in a certificate, so a renewal does not reset the limit.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._buckets = {
            limit: LeakyBuckets(clock, leak_rate=1 / limit.interval_s, max_keys=_BUCKETS_MAX)
            for limit in (PER_USER_AND_CERTIFICATE, PER_CERTIFICATE, PER_USER)
        }

    def check(self, user: str, client: str) -> None:
        """Raise `ResourceExhausted`, with the time to wait, if a bucket is full."""
        levels = self._add(user, client, 0)
        wait_s = max((level + 1 - limit.burst) * limit.interval_s for limit, level in levels)
        if wait_s > 0:
            message = f"too many wrong passwords: try again in {math.ceil(wait_s)} s"
            raise ResourceExhausted(message, retry_after_s=wait_s)

    def charge(self, user: str, client: str) -> None:
        """Count an attempt as failed; raises like `check`."""
        self.check(user, client)
        self._add(user, client, 1)

    def refund(self, user: str, client: str) -> None:
        """Undo `charge` for an attempt whose password was correct."""
        self._add(user, client, -1)

    def _add(self, user: str, client: str, failures: int) -> list[tuple[FailureLimit, float]]:
        """Add to the three buckets of an attempt; return their limits and levels."""
        keys = (PER_USER_AND_CERTIFICATE, (user, client)), (PER_CERTIFICATE, client), (PER_USER, user)
        return [(limit, self._buckets[limit].add(key, failures)) for limit, key in keys]
