"""Faults of the links between nodes: what each does to the traffic. Pure rules, with no clock or randomness.

A fault has a direction: ``cut HDFC->gateway`` stops everything that HDFC sends to the gateway, on every
connection between the two, whichever side opened it and when. As on a real network TCP loses nothing: delayed
bytes arrive in order once the fault heals.

    =============  =====================================================================
    delay          bytes arrive later, by ``delay_s`` plus a random part of ``jitter_s``
    drop           each packet is lost with probability ``loss`` and resent after 200 ms,
                   doubling each time, as TCP does
    limit          at most ``bytes_per_s`` pass
    cut            nothing passes, not even a new connection or the end of one
    partition      the same, both ways
    reset          half of the next packet passes, then both ends see a connection reset
    =============  =====================================================================

A fault is leased: it ends when its time is over, when it is healed or when its owner is gone, whichever comes
first. So no fault outlives its owner.

Source: tc-netem(8) for the kinds; RFC 6298 for the retransmission timeout.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import asdict, dataclass
from enum import StrEnum
from math import inf
from typing import Any, Self

ANY = "*"
LASTS_MAX_S = 24 * 3600.0
_SENT_AGAIN_AFTER_S = 0.2
_LOST_IN_A_ROW_MAX = 6


class Kind(StrEnum):
    """What a fault does; see the table above."""

    DELAY = "delay"
    DROP = "drop"
    LIMIT = "limit"
    CUT = "cut"
    PARTITION = "partition"
    RESET = "reset"


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault from ``source`` to ``target``; either may be `ANY`. ``ends_at_s`` is on a monotonic clock."""

    id: str
    kind: Kind
    source: str
    target: str
    ends_at_s: float
    owner: str = ""
    delay_s: float = 0.0
    jitter_s: float = 0.0
    loss: float = 0.0
    bytes_per_s: float = 0.0

    @property
    def is_sound(self) -> bool:
        """Whether its names are strings and its amounts are numbers within range."""
        names = (self.id, self.source, self.target, self.owner)
        amounts = (self.delay_s, self.jitter_s, self.bytes_per_s, self.loss)
        are_amounts = all(isinstance(amount, int | float) and 0 <= amount < inf for amount in amounts)
        return all(isinstance(name, str) for name in names) and are_amounts and self.loss <= 1

    def touches(self, source: str, target: str) -> bool:
        """Return whether it affects what ``source`` sends to ``target``."""
        is_so = self.source in (ANY, source) and self.target in (ANY, target)
        is_reverse = self.source in (ANY, target) and self.target in (ANY, source)
        return is_so or (self.kind is Kind.PARTITION and is_reverse)

    def __str__(self) -> str:
        words = [self.kind.value, f"{self.source}->{self.target}"]
        if self.kind is Kind.DELAY:
            more = f" and up to {self.jitter_s * 1000:.0f} ms more" if self.jitter_s else ""
            words.append(f"by {self.delay_s * 1000:.0f} ms{more}")
        if self.kind is Kind.DROP:
            words.append(f"{self.loss:.0%}")
        if self.kind is Kind.LIMIT:
            words.append(f"to {self.bytes_per_s / 1024:.0f} KiB/s")
        return " ".join(words)

    def write(self, now_s: float) -> dict[str, Any]:
        """Return it as JSON, with the seconds that are left in place of a time on this process's clock."""
        fields = asdict(self)
        fields["left_s"] = round(max(0.0, fields.pop("ends_at_s") - now_s), 3)
        return {**fields, "text": str(self)}

    @classmethod
    def read(cls, fields: Mapping[str, Any], now_s: float) -> Self:
        """Return the fault that `write` wrote; raises ValueError if it is malformed."""
        known = {name: value for name, value in fields.items() if name not in ("left_s", "text")}
        try:
            known["kind"] = Kind(known["kind"])
            return cls(**known, ends_at_s=now_s + float(fields["left_s"]))
        except (KeyError, TypeError) as error:
            raise ValueError(f"not a fault: {error}") from error


def grant(fields: Mapping[str, Any], fault_id: str, now_s: float) -> Fault:
    """Create the requested fault (the fields of `Fault.write` without the id); raises ValueError."""
    fault = Fault.read({**fields, "id": fault_id}, now_s)
    if not 0 < fault.ends_at_s - now_s <= LASTS_MAX_S:
        raise ValueError(f"a fault can last for more than 0 and at most {LASTS_MAX_S / 3600:g} h")
    if not fault.is_sound:
        raise ValueError(f"not a possible fault: {dict(fields)}")
    return fault


@dataclass(frozen=True, slots=True)
class Effect:
    """The combined effect of all faults on one direction."""

    is_cut: bool = False
    is_reset: bool = False
    delay_s: float = 0.0
    jitter_s: float = 0.0
    loss: float = 0.0
    bytes_per_s: float = 0.0

    def wait_s(self, roll: Callable[[], float]) -> float:
        """Return how long a packet is in transit; ``roll`` returns a random fraction from 0 to 1."""
        wait_s = self.delay_s + (self.jitter_s * roll() if self.jitter_s else 0.0)
        again_s = _SENT_AGAIN_AFTER_S
        for _ in range(_LOST_IN_A_ROW_MAX if self.loss else 0):
            if roll() >= self.loss:
                break
            wait_s, again_s = wait_s + again_s, 2 * again_s
        return wait_s


NO_EFFECT = Effect()
"""Traffic passes as if there were no proxy."""


def combine(faults: Iterable[Fault], source: str, target: str) -> Effect:
    """Return the combined effect of the faults on what ``source`` sends to ``target``."""
    found = [fault for fault in faults if fault.touches(source, target)]
    if not found:
        return NO_EFFECT
    kinds = {fault.kind for fault in found}
    passed = 1.0
    for fault in found:
        passed *= 1.0 - fault.loss
    return Effect(
        is_cut=bool(kinds & {Kind.CUT, Kind.PARTITION}),
        is_reset=Kind.RESET in kinds,
        delay_s=sum(fault.delay_s for fault in found),
        jitter_s=sum(fault.jitter_s for fault in found),
        loss=1.0 - passed,
        bytes_per_s=min((fault.bytes_per_s for fault in found if fault.bytes_per_s), default=0.0),
    )
