"""Measures loads, each from its first payment to its audit."""

import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, closing
from dataclasses import dataclass

from nodes.audit.checks import AuditReport
from orchestrator.chaos.bench.generator_process import GeneratorProcess
from orchestrator.chaos.bench.loads import Load
from orchestrator.chaos.bench.meter import Cost, Meter, compare
from orchestrator.chaos.bench.orders import COMMITTED, MEASURED, MEASURING, READY, SLOTS_PER_S, Tally
from orchestrator.chaos.bench.target import Target
from orchestrator.output.errors import CommandError

_ENDS_WITHIN_S = 30.0
_QUIET_WITHIN_S = 30.0
_RETRY_S = 0.05
_FINDINGS_SHOWN = 5


@dataclass(frozen=True, slots=True)
class Result:
    """The result of one load."""

    load: Load
    tally: Tally
    costs: list[Cost]
    faults: list[str]
    """What the audit found and what else was wrong; empty if everything agrees."""

    @property
    def payments(self) -> int:
        """How many payments committed within the measured time."""
        return len(self.tally.latencies)

    @property
    def payments_per_s(self) -> float:
        """The rate of committed payments."""
        return self.payments / self.tally.measured_s

    def cpu_us_per_payment(self, *roles: str) -> float:
        """Return the CPU time of all processes with these roles for each payment, in microseconds."""
        spent_s = sum(cost.cpu_s for cost in self.costs if cost.role in roles)
        return spent_s * 1e6 / self.payments if self.payments else 0.0

    @property
    def payments_by_slot(self) -> list[int]:
        """The payments in each time slot; a second has `SLOTS_PER_S` slots."""
        return [self.tally.timeline[slot] for slot in range(int(self.tally.measured_s * SLOTS_PER_S))]

    @property
    def not_committed(self) -> dict[str, int]:
        """Payments with any other outcome, counted by outcome."""
        return {outcome: count for outcome, count in self.tally.outcomes.items() if outcome != COMMITTED}


def measure_all(
    loads: Iterable[tuple[Load, AbstractContextManager[Target]]], for_s: float, say: Callable[[str], None]
) -> Iterator[Result]:
    """Yield the result of each load on its cluster. Raises `CommandError` after the first with faults."""
    for load, target_context in loads:
        say(f"{load.title}: starting")
        with target_context as target:
            result = measure(load, target, for_s, say)
            yield result
            if result.faults:
                raise CommandError(f"{load.title}: the audit failed: {'; '.join(result.faults)}")


def measure(load: Load, target: Target, for_s: float, say: Callable[[str], None]) -> Result:
    """Put a load on a cluster, and audit it afterwards.

    Raises `CommandError` and `interbank.ClientError`.
    """
    order = target.order(load, for_s)
    with closing(Meter(target.cluster)) as meter, GeneratorProcess(order) as generator:
        say(f"{load.title}: logging in")
        generator.wait(READY)
        committed = meter.count_committed()
        generator.go()
        say(f"{load.title}: warming up")
        generator.wait(MEASURING, within_s=order.warm_up_s + _ENDS_WITHIN_S)
        before = meter.read(generator.pid)
        say(f"{load.title}: measuring for {for_s:g} s")
        generator.wait(MEASURED, within_s=for_s + _ENDS_WITHIN_S)
        after = meter.read(generator.pid)
        generator.go()
        tally = generator.tally(within_s=_ENDS_WITHIN_S)
        faults = find_open_faults(meter, committed=committed, acknowledged=tally.outcomes[COMMITTED])
    say(f"{load.title}: auditing")
    faults += find_audit_faults(target.audit)
    return Result(load, tally, compare(before, after), faults)


def find_open_faults(meter: Meter, *, committed: int, acknowledged: int) -> list[str]:
    """Return a line for each fault that the nodes' counters show; reads no books, so it is fast on any history.

    ``committed`` is what the gateway had on record when the load began; ``acknowledged`` is how many payments
    have been reported to callers as committed since.
    """
    faults = []
    gives_up_s = time.monotonic() + _QUIET_WITHIN_S
    while (in_doubt := meter.count_in_doubt()) and time.monotonic() < gives_up_s:
        time.sleep(_RETRY_S)
    if in_doubt:
        faults.append(f"{in_doubt} transactions are still in doubt after {_QUIET_WITHIN_S:g} s")
    recorded = meter.count_committed() - committed
    if recorded < acknowledged:
        faults.append(f"{acknowledged} payments were acknowledged, but only {recorded} are on record")
    return faults


def find_audit_faults(audit: Callable[[], AuditReport]) -> list[str]:
    """Return a line for each of the audit's first findings, and the number of the others."""
    found = [str(finding) for finding in audit().findings]
    more = len(found) - _FINDINGS_SHOWN
    return [*found[:_FINDINGS_SHOWN], *([f"and {more} more"] if more > 0 else [])]
