"""Network faults and their effect on traffic. These are pure rules, which use no clock and no randomness.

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

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from enum import StrEnum

ANY = "*"
SHIFT_UNITS_S = {"d": 86_400, "h": 3600, "m": 60, "s": 1}
_RETRANSMIT_TIMEOUT_S = 0.2
_MAX_RETRANSMITS = 6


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
class Fault:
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


@dataclass(frozen=True, slots=True)
class Impairment:
    """The combined effect of all faults on one direction. The default is a healthy network."""

    is_cut: bool = False
    is_reset: bool = False
    delay_s: float = 0.0
    jitter_s: float = 0.0
    loss: float = 0.0
    bytes_per_s: float = 0.0

    def transit_s(self, random: Callable[[], float]) -> float:
        """Return a packet's transit time in seconds. ``random`` must return a number from 0 to 1."""
        transit_s = self.delay_s + (self.jitter_s * random() if self.jitter_s else 0.0)
        for retransmit in range(_MAX_RETRANSMITS if self.loss else 0):
            if random() >= self.loss:
                break
            transit_s += _RETRANSMIT_TIMEOUT_S * 2**retransmit
        return transit_s


HEALTHY = Impairment()


def combine(faults: Iterable[Fault], source: str, target: str) -> Impairment:
    """Return the combined effect of the faults on what ``source`` sends to ``target``."""
    active = [fault for fault in faults if fault.affects(source, target)]
    kinds = {fault.kind for fault in active}
    return Impairment(
        is_cut=bool(kinds & {FaultKind.CUT, FaultKind.PARTITION}),
        is_reset=FaultKind.RESET in kinds,
        delay_s=sum(fault.delay_s for fault in active),
        jitter_s=sum(fault.jitter_s for fault in active),
        loss=1.0 - math.prod(1.0 - fault.loss for fault in active),
        bytes_per_s=min((fault.bytes_per_s for fault in active if fault.bytes_per_s), default=0.0),
    )
