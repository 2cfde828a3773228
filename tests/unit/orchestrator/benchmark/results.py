"""Made-up results of a benchmark."""

from collections import Counter

from orchestrator.chaos.bench.latencies import Latencies
from orchestrator.chaos.bench.loads import Sizes, choose_loads
from orchestrator.chaos.bench.measuring import Result
from orchestrator.chaos.bench.meter import Cost
from orchestrator.chaos.bench.orders import Tally

MB = 2**20


def make_result(name="unary", *, faults=(), **outcomes):
    """Return the result of 1,000 payments in 2 s: 999 took 10 ms and one took 80 ms."""
    latencies = Latencies()
    latencies.add(0.010, 999)
    latencies.add(0.080)
    tally = Tally(Counter({"committed": 1200, **outcomes}), latencies, Counter({0: 400, 19: 600}), 2.0)
    costs = [
        Cost("gateway", "gateway", 0.5, 90 * MB, 100, 1_000_000),
        Cost("BANK01", "bank", 0.2, 70 * MB, 150, 500_000),
        Cost("BANK02", "bank", 0.3, 75 * MB, 150, 500_000),
        Cost("callers", "generator", 0.1, 60 * MB, 0, 0),
    ]
    [load] = choose_loads([name], Sizes(batches=(1024,)))
    return Result(load, tally, costs, list(faults))
