"""The faults that the supervisor of a test cluster can inject.

A fault has a direction: ``cut HDFC->gateway`` stops everything that HDFC sends to the gateway, on every
connection between the two, whichever side opened it. As on a real network, TCP loses nothing: delayed bytes
arrive in order once the fault heals.

    =============  =====================================================================
    delay          bytes arrive later, by ``delay_s`` plus a random part of ``jitter_s``
    drop           each packet is lost with probability ``loss`` and retransmitted after
                   200 ms, doubling each time
    limit          at most ``bytes_per_s`` pass
    cut            nothing passes, not even the start or the end of a connection
    partition      the same, in both directions
    reset          half of the next packet passes, then both ends see a connection reset
    clock          no traffic is affected; the process ``target`` adds ``shift_s`` to its
                   clock, and is also the ``source``
    =============  =====================================================================

Source: tc-netem(8) for the kinds; RFC 6298 for the retransmission timeout.
"""

from dataclasses import dataclass
from enum import StrEnum

ANY = "*"
SHIFT_UNITS_S = {"d": 86_400, "h": 3600, "m": 60, "s": 1}


class FaultKind(StrEnum):
    """What a fault does; see the table above."""

    DELAY = "delay"
    DROP = "drop"
    LIMIT = "limit"
    CUT = "cut"
    PARTITION = "partition"
    RESET = "reset"
    CLOCK = "clock"


@dataclass(frozen=True, slots=True)
class NetworkFault:
    """A fault from ``source`` to ``target``, either of which may be `ANY`. ``owner`` is the injecting command."""

    id: str
    kind: FaultKind
    source: str
    target: str
    owner: str = ""
    delay_s: float = 0.0
    jitter_s: float = 0.0
    loss: float = 0.0
    bytes_per_s: float = 0.0
    shift_s: float = 0.0

    def affects(self, source: str, target: str) -> bool:
        """Return whether the fault applies to what ``source`` sends to ``target``."""
        is_forward = self.source in (ANY, source) and self.target in (ANY, target)
        is_reverse = self.source in (ANY, target) and self.target in (ANY, source)
        return is_forward or (self.kind == FaultKind.PARTITION and is_reverse)

    def __str__(self) -> str:
        if self.kind == FaultKind.CLOCK:
            unit = next((unit for unit, unit_s in SHIFT_UNITS_S.items() if self.shift_s % unit_s == 0), "s")
            return f"clock {self.target} by {self.shift_s / SHIFT_UNITS_S[unit]:+g}{unit}"
        jitter = f" and up to {self.jitter_s * 1000:.0f} ms more" if self.jitter_s else ""
        amounts = {
            FaultKind.DELAY: f" by {self.delay_s * 1000:.0f} ms{jitter}",
            FaultKind.DROP: f" {self.loss:.0%}",
            FaultKind.LIMIT: f" to {self.bytes_per_s / 1024:.0f} KiB/s",
        }
        return f"{self.kind} {self.source}->{self.target}{amounts.get(self.kind, '')}"
