"""Payment groups: 2 to 100 payments from one account, called *legs*, of which all commit or none does.

To a bank, each leg is an ordinary payment, which it prepares, votes on and posts by itself. Only the coordinator
links the legs (`nodes.core.coordinator.Coordinator.begin_group`). It lets a leg that has all its votes wait for
the others, and then decides all legs in one batch, which is one database commit and one entry of the hash chain.

A group has no record of its own. The link is in the legs' payment IDs (`interbank.group_ids`), and the legs'
decisions follow each other in the log. A group has one payer, because a leg's money is held from its vote until
the decision, so no leg could spend what another leg brings in.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby

from interbank.group_ids import first_leg_id, is_leg_id, sibling_id
from nodes.core.models import Decision, IdempotencyKey, Reason


def first_leg_key(key: IdempotencyKey) -> IdempotencyKey:
    """Return the key of the first leg of the group that a payer sends with the idempotency key ``key``."""
    key_id, payer = key
    return first_leg_id(key_id), payer


def group_of(key: IdempotencyKey) -> IdempotencyKey:
    """Return a key that all legs of a group share. Any other transaction is a group by itself."""
    payment_id, initiator = key
    return (sibling_id(payment_id, 0), initiator) if is_leg_id(payment_id) else key


def split_into_groups(decisions: Iterable[Decision]) -> Iterator[list[Decision]]:
    """Yield consecutive decisions in the units that must never be separated."""
    return (list(legs) for _, legs in groupby(decisions, lambda decision: group_of(decision.transaction.key)))


def find_failed_leg(legs: Sequence[Decision]) -> int:
    """Return the index of the leg that made a declined group fail."""
    return next((index for index, leg in enumerate(legs) if leg.reason is not Reason.OTHER_LEG_DECLINED), 0)
