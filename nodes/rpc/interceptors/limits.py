"""Admission control: a concurrency limit for each identity."""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

from nodes.rpc.errors import ResourceExhausted

_RETRY_AFTER_S = 0.5


class ConcurrencyLimit:
    """Limits how many ``what`` (such as "logins") are in flight for each identity, and optionally in total."""

    def __init__(self, what: str, *, per_identity: int, total: int | None = None) -> None:
        self._what = what
        self._per_identity = per_identity
        self._total = total
        self._in_flight: Counter[str] = Counter()

    @contextmanager
    def hold(self, identity: str) -> Iterator[None]:
        """Hold a slot until the context exits. Raises `ResourceExhausted` at once if none is free."""
        if self._in_flight[identity] >= self._per_identity:
            message = f"this certificate has too many {self._what} in flight; retry later"
            raise ResourceExhausted(message, retry_after_s=_RETRY_AFTER_S)
        if self._total is not None and self._in_flight.total() >= self._total:
            message = f"this node has too many {self._what} in flight; retry later"
            raise ResourceExhausted(message, retry_after_s=_RETRY_AFTER_S)
        self._in_flight[identity] += 1
        try:
            yield
        finally:
            self._in_flight[identity] -= 1
            if not self._in_flight[identity]:
                del self._in_flight[identity]
