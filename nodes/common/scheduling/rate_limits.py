"""Leaky buckets, on which all rate limits are built."""

from collections.abc import Callable, Hashable
from ipaddress import IPv6Address, IPv6Network

from cachetools import LRUCache


def source_of(host: str) -> str:
    """Return the key under which an IP address is rate limited.

    For an IPv6 address, the key is its /48 network, because a single site may own that whole network.
    """
    try:
        address = IPv6Address(host)
    except ValueError:
        return host
    return str(address.ipv4_mapped or IPv6Network((int(address), 48), strict=False))


class LeakyBuckets:
    """A leaky bucket for each key. The level of a bucket falls by ``leak_rate`` per second, down to zero.

    ``clock`` returns the time in seconds. If there are more than ``max_keys`` buckets, the least recently used
    bucket is discarded.
    """

    def __init__(self, clock: Callable[[], float], *, leak_rate: float, max_keys: int) -> None:
        self._clock = clock
        self._leak_rate = leak_rate
        self._levels: LRUCache[Hashable, tuple[float, float]] = LRUCache(max_keys)

    def add(self, key: Hashable, amount: float = 1.0) -> float:
        """Add ``amount``, which may be negative, to the bucket for ``key``, and return the new level."""
        now = self._clock()
        level, updated_at = self._levels.pop(key, (0.0, now))
        # A wall clock can go backwards, which must not raise the level.
        level = max(0.0, level - max(0.0, now - updated_at) * self._leak_rate) + amount
        if level > 0:
            self._levels[key] = level, now
        return level
