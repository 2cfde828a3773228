"""Leaky buckets, on which all rate limits are built."""

from collections.abc import Callable, Hashable
from ipaddress import IPv6Address, IPv6Network

from cachetools import LRUCache


def source_of(host: str) -> str:
    """Return the key under which an IP address is limited. For IPv6 that is its /48, which one site may own."""
    try:
        address = IPv6Address(host)
    except ValueError:
        return host
    return str(address.ipv4_mapped or IPv6Network((int(address), 48), strict=False))


class LeakyBuckets:
    """One leaky bucket for each key. The level of a bucket falls by ``leak_rate`` each second, down to zero.

    ``clock`` returns seconds. Beyond ``max_keys`` buckets, the least recently used one is forgotten.
    """

    def __init__(self, clock: Callable[[], float], *, leak_rate: float, max_keys: int) -> None:
        self._clock = clock
        self._leak_rate = leak_rate
        self._levels: LRUCache[Hashable, tuple[float, float]] = LRUCache(max_keys)

    def add(self, key: Hashable, amount: float = 1.0) -> float:
        """Add ``amount`` to the bucket of ``key`` and return its level. A negative amount is a refund."""
        now = self._clock()
        level, updated_at = self._levels.pop(key, (0.0, now))
        # A wall clock can go backwards, which must not raise the level.
        level = max(0.0, level - max(0.0, now - updated_at) * self._leak_rate) + amount
        if level > 0:
            self._levels[key] = level, now
        return level
