"""Pacing: how soon a request to a bank may follow one that the bank has not acknowledged yet.

The latency of a request is the network's round trip plus the time for which the request occupies the two nodes.
The next request should reach the bank just as the bank has finished the previous one. If it arrived earlier, it
would wait there for a commit of its own, whereas at the gateway it would still collect further payments. The
interval between two requests is therefore their recent latency minus the round trip. When either node is busy,
the latency rises, and the requests become fewer and larger.

Source: TCP Vegas for the queueing delay as a signal; RFC 9002, section 5, for the minimum round trip and for the
delay that the receiver reports.
"""

import math
from collections import deque

WINDOW_MAX = 32
"""No further request is sent while this many are in flight."""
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
        """Record the latency of a request, of which the bank claims to have spent ``processing_s`` on it.

        ``was_pipelined`` states whether the request was sent behind another.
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
        """Return the time from one request to the next, or infinity if the next must await the acknowledgement."""
        if not self.is_distant:
            return math.inf
        # A window that filled early in a round trip would stall the stream for the rest of it.
        return max(self._busy_s, (self._round_trip_s + self._busy_s) / WINDOW_MAX)
