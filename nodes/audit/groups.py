"""Checks that no payment group is split (`nodes.core.groups`)."""

from collections.abc import Iterator, Sequence

from interbank.group_ids import is_last_leg, is_leg_id, is_whole_group, leg_index
from nodes.audit.reconcile import Finding
from nodes.core.models import Decision, Outcome
from nodes.core.process_names import GATEWAY


class GroupChecker:
    """Requires that a committed leg stands among all the legs of its group, committed at the same moment.

    The other checks compare each leg with the banks' ledgers. An audit never begins or ends inside a group,
    because a group is one entry of the hash chain.
    """

    def __init__(self) -> None:
        self._legs: list[Decision] = []

    def feed(self, page: Sequence[Decision]) -> Iterator[Finding]:
        """Check the next page. A group can continue on the following page."""
        for decision in page:
            payment_id = decision.transaction.payment_id
            # A tampered record can have an ID of any length, which the hash chain reports.
            if len(payment_id) == 16 and is_leg_id(payment_id) and decision.outcome == Outcome.COMMITTED:
                if not leg_index(payment_id):
                    yield from self.finish()
                self._legs.append(decision)
                if is_last_leg(payment_id):
                    yield from self.finish()

    def finish(self) -> Iterator[Finding]:
        """Check the legs that have been collected."""
        legs, self._legs = self._legs, []
        shared = {
            (leg.transaction.payer, leg.transaction.payer_bank, leg.decided_at_us, leg.sequence - index)
            for index, leg in enumerate(legs)
        }
        if legs and not (len(shared) == 1 and is_whole_group([leg.transaction.payment_id for leg in legs])):
            message = "committed, but not together with all the other legs of its payment group"
            yield Finding("atomicity", GATEWAY, message, legs[0].transaction.key)
