"""Estimates how long a new payment would wait behind the pending ones, so that an overloaded client can refuse it.

Without a bound, every payment would wait until its deadline had nearly passed. The gateway would then work only on
payments whose callers have given up.
"""

from collections import deque

from interbank.errors import ResourceExhausted

BACKLOG_MIN = 4096
"""The gateway works on this many payments of a stream at once, so fewer do not wait for each other."""
_MEASURED_MIN_S, _MEASURED_MAX_S = 0.5, 3.0
_STALL_S = 2.0
_REMEMBERED_S = 10.0


class Overloaded(ResourceExhausted):
    """The client has refused a payment, because it could not send it in time. `pay` does not retry it."""

    def __init__(self, message: str = "", retry_after_s: float | None = 1.0) -> None:
        super().__init__(
            message
            or "this attempt was not sent, because the client has more payments than the gateway can take in time;"
            " retry later with the same idempotency key, and start fewer payments at once",
            retry_after_s,
        )


class Throughput:
    """The best recent rate at which results have arrived during a backlog.

    Without a backlog, the rate shows only how fast the program pays. A stall, such as a failover, says nothing
    about the rate that follows it.
    """

    def __init__(self) -> None:
        self.results = self._sampled_results = 0
        self._samples: deque[tuple[float, int]] = deque()
        self._estimates: deque[tuple[float, float]] = deque()
        self._seconds_per_result = 0.0

    def sample(self, now_s: float, pending: int) -> None:
        """Note how many ``results`` have arrived. Call this regularly while payments are ``pending``."""
        has_progress, self._sampled_results = self.results > self._sampled_results, self.results
        is_stalled = not has_progress and self._samples and now_s - self._samples[-1][0] >= _STALL_S
        if is_stalled or pending < BACKLOG_MIN // 2:  # Refusals can hold a backlog just below the minimum.
            self._samples.clear()
        elif has_progress:
            self._measure(now_s)
        while self._estimates and now_s - self._estimates[0][0] > _REMEMBERED_S:
            self._estimates.popleft()
        self._seconds_per_result = min((seconds for _, seconds in self._estimates), default=0.0)

    def _measure(self, now_s: float) -> None:
        self._samples.append((now_s, self.results))
        while len(self._samples) > 1 and now_s - self._samples[1][0] >= _MEASURED_MAX_S:
            self._samples.popleft()
        since_s, earlier = self._samples[0]
        if now_s - since_s >= _MEASURED_MIN_S:
            self._estimates.append((now_s, (now_s - since_s) / (self.results - earlier)))

    def estimate_wait_s(self, pending: int) -> float:
        """Return how long a payment waits behind ``pending`` others. It is 0 while the rate is unknown."""
        return pending * self._seconds_per_result if pending >= BACKLOG_MIN else 0.0
