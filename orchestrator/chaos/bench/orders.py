"""The messages to and from the load generator."""

from collections import Counter
from dataclasses import dataclass, field

from interbank.tls import TlsFiles
from orchestrator.chaos.bench.latencies import Latencies
from orchestrator.chaos.bench.loads import Load

READY, MEASURING, MEASURED = "ready", "measuring", "measured"
"""Progress of a generator: logged in, warmed up, time over. Its `Tally` follows last."""
COMMITTED = "committed"
SLOTS_PER_S = 10


@dataclass(frozen=True, slots=True)
class Order:
    """What a generator has to do: where, as whom, how and for how long to pay."""

    address: str
    files: TlsFiles
    payers: list[str]
    payees: int
    """The number of payees to choose from; with 0, each payer pays between their own accounts."""
    banks: list[str]
    password: str = field(repr=False)
    currency: str
    load: Load
    warm_up_s: float
    for_s: float


@dataclass(slots=True)
class Tally:
    """The results of a generator."""

    outcomes: Counter[str] = field(default_factory=Counter)
    """All payments by outcome, including warm-up and end: ``committed``, ``declined: ...``, ``failed: ...``."""
    latencies: Latencies = field(default_factory=Latencies)
    """Of the payments that committed within the measured time."""
    timeline: Counter[int] = field(default_factory=Counter)
    """The number of these payments in each time slot."""
    measured_s: float = 0.0
