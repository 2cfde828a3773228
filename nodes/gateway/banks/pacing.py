"""Decides how soon a request to a bank may follow an earlier request that is still unacknowledged.

The latency of a request is the network round trip plus the time that the two nodes spend processing it. Ideally,
the next request reaches the bank just as the bank finishes the previous one. A request that arrives earlier only
waits at the bank for its own commit, whereas at the gateway it could still have collected more payments. The
interval between two requests is therefore the recent latency minus the round-trip time. When either node is busy,
the latency rises, so requests become less frequent and larger.

Source: TCP Vegas, for using queueing delay as a signal; RFC 9002, section 5, for the minimum round-trip time and
the delay that the receiver reports.
"""

import math
from collections import deque

WINDOW_MAX = 32
"""The maximum number of requests to one bank that may be in flight."""
_ROUND_TRIP_MIN_S = 0.002
"""A bank that is nearer than this is local. The event loop's timers could not pace its requests."""
_ROUND_TRIP_SAMPLES = 32
_SMOOTHING = 0.25
"""The weight of the newest sample in the moving average."""


class Pacer:
    """Estimates the round trip to one bank, and the interval between requests. All times are in seconds."""

    def __init__(self) -> None:
        self._round_trip_s = 0.0
        self._round_trips_s: deque[float] = deque(maxlen=_ROUND_TRIP_SAMPLES)
        self._busy_s = 0.0
        """The moving average of the latency beyond the round trip."""

    def record(self, latency_s: float, processing_s: float, *, was_pipelined: bool) -> None:
        """Record the latency of a request. ``processing_s`` is the processing time that the bank reported.

        ``was_pipelined`` is true if the request was sent while an earlier request was still in flight.
        """
        sample_s = max(0.0, latency_s - processing_s)
        # A request that may have queued behind our own must not raise the estimate: the queue would grow with it.
        if not was_pipelined or sample_s < self._round_trip_s:
            self._round_trips_s.append(sample_s)
            self._round_trip_s = min(self._round_trips_s)
        weight = _SMOOTHING if self._busy_s else 1
        self._busy_s += (latency_s - self._round_trip_s - self._busy_s) * weight

    @property
    def is_distant(self) -> bool:
        """Whether the network accounts for most of the latency. Otherwise pipelining would gain little."""
        return self._round_trip_s > max(self._busy_s, _ROUND_TRIP_MIN_S)

    def interval_s(self) -> float:
        """Return the interval between requests, or infinity if each must wait for the previous acknowledgement."""
        if not self.is_distant:
            return math.inf
        # A window that filled early in a round trip would stall the stream for the rest of it.
        return max(self._busy_s, (self._round_trip_s + self._busy_s) / WINDOW_MAX)
