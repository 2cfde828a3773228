"""The rate limit on failed logins, which slows down password guessing without locking users out.

Each attempt is charged to three leaky buckets before its result is revealed. The charge is refunded if the
password is correct.

- The bucket for the user and source together has the tightest limit. It stops an attacker, but does not affect the
  same user at another source.
- The bucket for the source stops password spraying across many users. A crowd behind one address also
  mistypes many passwords, so each user who logs in cancels one failure in this bucket, once in ten minutes.
- The bucket for the user has the loosest limit. It bounds guessing from many sources, and can therefore delay the
  real user. It does not apply to a source from which the user has logged in before.

A source is a client's certificate identity together with its IP address, because unrelated people may share a
certificate. Unknown users are counted in the same way as existing users, so the limits do not reveal who has an
account.
"""

import math
from collections.abc import Callable
from typing import NamedTuple

from cachetools import LRUCache, TTLCache

from nodes.common.limits import LeakyBuckets
from nodes.rpc.errors import ResourceExhausted


class FailureLimit(NamedTuple):
    """A leaky bucket that holds ``burst`` failures, and leaks one every ``interval_s`` seconds."""

    burst: int
    interval_s: float


PER_USER_AND_SOURCE = FailureLimit(10, 15.0)
PER_SOURCE = FailureLimit(24, 2.0)
PER_USER = FailureLimit(50, 2.0)

CREDIT_INTERVAL_S = 600.0
"""How often one user can cancel a failure. An attacker needs 300 accounts to double the rate of one source."""

_BUCKETS_MAX = 10_000
"""The maximum number of buckets of each kind. A source can fill one new bucket every 2 s, so it takes more than a
hundred sources to evict a bucket early.
"""


class LoginLimiter:
    """The buckets of all users and sources. ``clock`` returns monotonic seconds."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._buckets = {
            limit: LeakyBuckets(clock, leak_rate=1 / limit.interval_s, max_keys=_BUCKETS_MAX)
            for limit in (PER_USER_AND_SOURCE, PER_SOURCE, PER_USER)
        }
        self._has_logged_in = LRUCache[tuple[str, str], bool](_BUCKETS_MAX)
        self._has_credited = TTLCache[str, bool](_BUCKETS_MAX, CREDIT_INTERVAL_S, clock)

    def check(self, user: str, source: str) -> None:
        """Raise `ResourceExhausted`, with the time to wait, if a bucket is full."""
        levels = self._add(user, source, 0)
        wait_s = max((level + 1 - limit.burst) * limit.interval_s for limit, level in levels)
        if wait_s > 0:
            message = f"too many failed login attempts: try again in {math.ceil(wait_s)} s"
            raise ResourceExhausted(message, retry_after_s=wait_s, reason="TOO_MANY_FAILURES")

    def charge(self, user: str, source: str) -> None:
        """Count an attempt as failed. Raises `ResourceExhausted` if a bucket is already full."""
        self.check(user, source)
        self._add(user, source, 1)

    def refund(self, user: str, source: str) -> None:
        """Undo `charge` for an attempt whose password was correct."""
        self._add(user, source, -1)
        self._has_logged_in[user, source] = True
        if user not in self._has_credited:
            self._has_credited[user] = True
            self._buckets[PER_SOURCE].add(source, -1)

    def _add(self, user: str, source: str, failures: int) -> list[tuple[FailureLimit, float]]:
        """Add to the buckets of an attempt; return their limits and levels."""
        keys: list[tuple[FailureLimit, object]] = [(PER_USER_AND_SOURCE, (user, source)), (PER_SOURCE, source)]
        if (user, source) not in self._has_logged_in:
            keys.append((PER_USER, user))
        return [(limit, self._buckets[limit].add(key, failures)) for limit, key in keys]
