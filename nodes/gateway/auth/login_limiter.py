"""The rate limit on failed logins, which slows down password guessing without locking users out.

Each wrong password is charged to three leaky buckets. While one of them is full, every attempt is refused, whether
or not its password is correct.

- The bucket for the user and source together has the tightest limit. It stops an attacker, but does not affect the
  same user at another source.
- The bucket for the source stops password spraying across many users. A crowd behind one address also
  mistypes many passwords, so each user who logs in cancels one failure in this bucket, once in ten minutes.
- The bucket for the user has the loosest limit. It bounds guessing from many sources, and can therefore delay the
  real user. It does not apply to a source from which the user has logged in before.

A browser that has logged in as the user before (`devices`) is charged to two other buckets instead, which no
stranger can fill. One is its own. The other is shared by all of that user's devices, so that collecting tokens
does not multiply the guesses. While either is full, the browser is treated like any other.

A source is a client's certificate identity together with its IP address, because unrelated people may share a
certificate. Unknown users are counted in the same way as existing users, so the limits do not reveal who has an
account.
"""

import math
from collections.abc import Callable
from typing import NamedTuple

from cachetools import LRUCache, TTLCache

from nodes.common.scheduling.rate_limits import LeakyBuckets
from nodes.gateway.auth.devices import Device
from nodes.rpc.errors import ResourceExhausted


class FailureLimit(NamedTuple):
    """A leaky bucket that holds ``burst`` failures, and leaks one every ``interval_s`` seconds."""

    burst: int
    interval_s: float


_Keys = list[tuple[FailureLimit, object]]

PER_USER_AND_SOURCE = FailureLimit(10, 15.0)
PER_SOURCE = FailureLimit(24, 2.0)
PER_USER = FailureLimit(50, 2.0)
PER_DEVICE = FailureLimit(5, 60.0)
PER_USERS_DEVICES = FailureLimit(20, 15.0)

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
            for limit in (PER_USER_AND_SOURCE, PER_SOURCE, PER_USER, PER_DEVICE, PER_USERS_DEVICES)
        }
        self._has_logged_in = LRUCache[tuple[str, str], bool](_BUCKETS_MAX)
        self._has_credited = TTLCache[str, bool](_BUCKETS_MAX, CREDIT_INTERVAL_S, clock)

    def has_allowance(self, user: str, device: Device) -> bool:
        """Return whether the device's own buckets have room for another failure."""
        return self._wait_s(_device_keys(user, device)) <= 0

    def check(self, user: str, source: str, device: Device | None = None) -> None:
        """Raise `ResourceExhausted`, with the time to wait, if a bucket is full."""
        if (wait_s := self._wait_s(self._keys(user, source, device))) > 0:
            message = f"too many failed login attempts: try again in {math.ceil(wait_s)} s"
            raise ResourceExhausted(message, retry_after_s=wait_s, reason="TOO_MANY_FAILURES")

    def charge(self, user: str, source: str, device: Device | None = None) -> None:
        """Count an attempt as failed. Raises `ResourceExhausted` if a bucket is already full."""
        self.check(user, source, device)
        for limit, key in self._keys(user, source, device):
            self._buckets[limit].add(key, 1)

    def accept(self, user: str, source: str, device: Device | None = None) -> None:
        """Count an attempt whose password was correct. Raises `ResourceExhausted` if a bucket is full."""
        self.check(user, source, device)
        self._has_logged_in[user, source] = True
        if user not in self._has_credited:
            self._has_credited[user] = True
            self._buckets[PER_SOURCE].add(source, -1)

    def _keys(self, user: str, source: str, device: Device | None) -> _Keys:
        """Return the buckets to which an attempt is charged."""
        if device and self.has_allowance(user, device):
            return _device_keys(user, device)
        keys: _Keys = [(PER_USER_AND_SOURCE, (user, source)), (PER_SOURCE, source)]
        return keys if (user, source) in self._has_logged_in else [*keys, (PER_USER, user)]

    def _wait_s(self, keys: _Keys) -> float:
        return max((self._buckets[limit].add(key, 0) + 1 - limit.burst) * limit.interval_s for limit, key in keys)


def _device_keys(user: str, device: Device) -> _Keys:
    return [(PER_DEVICE, device), (PER_USERS_DEVICES, (user, device.generation))]
