"""The gateway's counters for its status. They are as of the last commit, so they may be read during the next."""

from collections import Counter
from collections.abc import Collection

from nodes.common.clock import clock
from nodes.core.models import Decision, Outcome, Reason
from nodes.storage.interface import Counters
from nodes.telemetry.metrics import LatencyHistogram


class Statistics:
    """``committed`` and ``declined`` continue the ``stored`` counts. The others start with the epoch."""

    def __init__(self, stored: Counters) -> None:
        self.committed, self.declined, self.in_flight = stored.committed, stored.declined, 0
        self.commits = 0
        """The number of database transactions since the start."""
        self.decline_reasons: Counter[Reason] = Counter()
        self.durations = LatencyHistogram()

    def count_batch(self, decisions: Collection[Decision], in_flight: int) -> None:
        """Add the durable decisions of a batch, after which ``in_flight`` transactions are undecided."""
        self.in_flight = in_flight
        if decisions:
            committed = [decision.outcome for decision in decisions].count(Outcome.COMMITTED)
            self.committed += committed
            self.declined += len(decisions) - committed
            if committed < len(decisions):
                self.decline_reasons.update(each.reason for each in decisions if not each.is_committed)
            self.durations.observe([decision.created_at_us for decision in decisions], clock.now_us())
