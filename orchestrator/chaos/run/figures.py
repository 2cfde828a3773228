"""The figures of a campaign, for the report and for scripts, computed only from its history and deeds."""

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from orchestrator.chaos.run.history import COMMITTED, DECLINED, OUTCOMES, UNKNOWN, Attempt, Look
from orchestrator.chaos.run.nemesis import Deed
from orchestrator.chaos.run.schedule import KILL_KINDS

_BIN_MIN_S = 0.5
_BINS_MAX = 300


@dataclass(frozen=True, slots=True)
class Bin:
    """The payments that committed within one time span, and the latency that their payers saw."""

    at_s: float
    committed: int
    p50_ms: float
    p99_ms: float


@dataclass(frozen=True, slots=True)
class Recovery:
    """The time from a kill until a payment that involves its victim was sent and committed; None if none was."""

    kind: str
    target: str
    at_s: float
    took_s: float | None
    is_alone: bool
    """Whether no other fault was active at the time."""


@dataclass(frozen=True, slots=True)
class Figures:
    """All figures of a campaign."""

    lasted_s: float
    committed: int
    declined: int
    replayed: int
    unknown: int
    """Attempts that got no answer."""
    settled: int
    """Payments whose outcome was unknown at some time and reported later."""
    declines: dict[str, int]
    deeds: dict[str, int]
    undone: int
    bins: list[Bin]
    recoveries: list[Recovery]
    p50_ms: float
    p99_ms: float

    @property
    def acknowledged(self) -> int:
        """Payments whose outcome was reported to a client."""
        return self.committed + self.declined

    @property
    def recovery_s(self) -> list[float]:
        """The durations of all recoveries without another active fault, shortest first."""
        return sorted(each.took_s for each in self.recoveries if each.took_s is not None and each.is_alone)


def compute(lines: Iterable[Attempt | Look], deeds: Sequence[Deed], lasted_s: float) -> Figures:
    """Compute the figures from the recorded history."""
    attempts = sorted(
        (line for line in lines if isinstance(line, Attempt) and not line.is_mutated),
        key=lambda each: each.ended_s,
    )
    first: dict[str, Attempt] = {}
    unknown: set[str] = set()
    sent_s: dict[str, float] = {}
    for attempt in attempts:
        key = attempt.request.payment_id
        sent_s[key] = min(attempt.sent_s, sent_s.get(key, attempt.sent_s))
        if attempt.outcome in OUTCOMES:
            first.setdefault(key, attempt)
        elif attempt.outcome == UNKNOWN:
            unknown.add(key)
    outcomes = Counter(attempt.outcome for attempt in first.values())
    told = [replace(attempt, sent_s=sent_s[key]) for key, attempt in first.items()]
    committed = [each for each in told if each.outcome == COMMITTED]
    latencies = sorted(map(_latency_ms, committed))
    done = [deed for deed in deeds if not deed.failure]
    return Figures(
        lasted_s=lasted_s,
        committed=outcomes[COMMITTED],
        declined=outcomes[DECLINED],
        replayed=sum(each.outcome in OUTCOMES for each in attempts) - len(first),
        unknown=sum(each.outcome == UNKNOWN for each in attempts),
        settled=len(unknown & first.keys()),
        declines=dict(Counter(each.detail for each in first.values() if each.outcome == DECLINED).most_common()),
        deeds=dict(Counter(deed.step.kind for deed in done).most_common()),
        undone=len(deeds) - len(done),
        bins=_make_bins(committed, lasted_s),
        recoveries=_find_recoveries(first.values(), done),
        p50_ms=percentile(latencies, 0.50),
        p99_ms=percentile(latencies, 0.99),
    )


def percentile(ordered: Sequence[float], fraction: float) -> float:
    """Return the value that the given fraction of the sorted values does not exceed; 0 if there are none."""
    return ordered[min(len(ordered) - 1, int(len(ordered) * fraction))] if ordered else 0.0


def _find_recoveries(first: Iterable[Attempt], deeds: Sequence[Deed]) -> list[Recovery]:
    """Return how long each killed node was unavailable, as seen by payers.

    Only the ``first`` attempt that got an outcome counts: later ones are answered from the record, without banks.
    """
    committed = sorted((each for each in first if each.outcome == COMMITTED), key=lambda each: each.sent_s)
    sent_s = [each.sent_s for each in committed]
    recoveries = []
    for deed in deeds:
        if deed.step.kind not in KILL_KINDS or deed.step.kind == "kill-client":
            continue
        target = deed.step.target
        later = committed[bisect_left(sent_s, deed.struck_s) :]
        with_it = [each.ended_s for each in later if target in ("", "gateway") or target in each.banks]
        took_s = round(min(with_it) - deed.struck_s, 3) if with_it else None
        until_s = deed.struck_s + (took_s or 0.0)
        others = (
            other
            for other in deeds
            if other is not deed and other.began_s < until_s and other.ended_s > deed.began_s
        )
        is_alone = all(other.step.kind == "kill-client" for other in others)
        recoveries.append(Recovery(deed.step.kind, target, round(deed.began_s, 3), took_s, is_alone))
    return recoveries


def _latency_ms(attempt: Attempt) -> float:
    return (attempt.ended_s - attempt.sent_s) * 1000


def _make_bins(committed: Iterable[Attempt], lasted_s: float) -> list[Bin]:
    """Group payments by the time at which they committed."""
    span_s = max(_BIN_MIN_S, lasted_s / _BINS_MAX)
    latencies: list[list[float]] = [[] for _ in range(int(lasted_s / span_s) + 1)]
    for each in committed:
        index = int(each.ended_s / span_s)
        if index < len(latencies):
            latencies[index].append(_latency_ms(each))
    return [
        Bin(index * span_s, len(each), percentile(sorted(each), 0.50), percentile(sorted(each), 0.99))
        for index, each in enumerate(latencies)
    ]
