"""The counters in the gateway's status.

They reflect the last completed commit, so they can safely be read while the next commit is in progress.
"""

from collections import Counter
from collections.abc import Collection

from nodes.common.clock import clock
from nodes.core.models import Decision, Outcome, Reason
from nodes.storage.interface import Counters
from nodes.telemetry.metrics import LatencyHistogram


class Statistics:
    """The gateway's counters.

    ``committed`` and ``declined`` continue from the ``stored`` counts. The other counters start from zero in each
    epoch.
    """

    def __init__(self, stored: Counters) -> None:
        self.committed, self.declined, self.in_flight = stored.committed, stored.declined, 0
        self.commits = 0
        """The number of database transactions since the start."""
        self.decline_reasons: Counter[Reason] = Counter()
        self.durations = LatencyHistogram()

    def count_batch(self, decisions: Collection[Decision], in_flight: int) -> None:
        """Count the durable decisions of a batch. ``in_flight`` is the number of transactions still undecided."""
        self.in_flight = in_flight
        if decisions:
            committed = [decision.outcome for decision in decisions].count(Outcome.COMMITTED)
            self.committed += committed
            self.declined += len(decisions) - committed
            if committed < len(decisions):
                self.decline_reasons.update(each.reason for each in decisions if not each.is_committed)
            self.durations.observe([decision.created_at_us for decision in decisions], clock.now_us())
