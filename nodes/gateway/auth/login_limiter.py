"""The rate limit on failed logins, which makes guessing passwords slow without locking users out.

Each attempt is charged to three leaky buckets before the password is verified, and refunded if it is correct:

- user and source: the tightest. It stops a guesser, but not the user at another source.
- source: stops password spraying across users.
- user: the loosest. It bounds guessing from many sources, and so can delay that user. It does not apply to a
  source from which the user has logged in before.

A source is a client's identity together with its address, because strangers may share a certificate.
Unknown users are counted like existing ones, so the limits do not reveal who has an account.
"""

import math
from collections.abc import Callable
from typing import NamedTuple

from cachetools import LRUCache

from nodes.common.limits import LeakyBuckets
from nodes.rpc.errors import ResourceExhausted


class FailureLimit(NamedTuple):
    """A leaky bucket that holds ``burst`` failures, and leaks one every ``interval_s`` seconds."""

    burst: int
    interval_s: float


PER_USER_AND_SOURCE = FailureLimit(10, 15.0)
PER_SOURCE = FailureLimit(24, 2.0)
PER_USER = FailureLimit(50, 2.0)

_BUCKETS_MAX = 10_000
"""Of each kind. A source fills one new bucket every 2 s, so it takes over a hundred to evict one early."""


class LoginLimiter:
    """The buckets of all users and sources. ``clock`` returns monotonic seconds."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._buckets = {
            limit: LeakyBuckets(clock, leak_rate=1 / limit.interval_s, max_keys=_BUCKETS_MAX)
            for limit in (PER_USER_AND_SOURCE, PER_SOURCE, PER_USER)
        }
        self._has_logged_in = LRUCache[tuple[str, str], bool](_BUCKETS_MAX)

    def check(self, user: str, source: str) -> None:
        """Raise `ResourceExhausted`, with the time to wait, if a bucket is full."""
        levels = self._add(user, source, 0)
        wait_s = max((level + 1 - limit.burst) * limit.interval_s for limit, level in levels)
        if wait_s > 0:
            message = f"too many failed attempts: try again in {math.ceil(wait_s)} s"
            raise ResourceExhausted(message, retry_after_s=wait_s)

    def charge(self, user: str, source: str) -> None:
        """Count an attempt as failed; raises like `check`."""
        self.check(user, source)
        self._add(user, source, 1)

    def refund(self, user: str, source: str) -> None:
        """Undo `charge` for an attempt whose password was correct."""
        self._add(user, source, -1)
        self._has_logged_in[user, source] = True

    def _add(self, user: str, source: str, failures: int) -> list[tuple[FailureLimit, float]]:
        """Add to the buckets of an attempt; return their limits and levels."""
        keys: list[tuple[FailureLimit, object]] = [(PER_USER_AND_SOURCE, (user, source)), (PER_SOURCE, source)]
        if (user, source) not in self._has_logged_in:
            keys.append((PER_USER, user))
        return [(limit, self._buckets[limit].add(key, failures)) for limit, key in keys]
