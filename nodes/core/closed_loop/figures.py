"""Defines who counts as a member, and which transactions count as sales and as top-ups.

A cashier is a merchant who pays members out of a float. The direction of a payment therefore tells a sale from a
top-up, and a deposit into a float is neither.
"""

from typing import Literal

from nodes.core.kinds import REFUNDABLE
from nodes.core.models import Decision, Kind
from nodes.core.roles import Role
from nodes.core.users.registry import User

Figure = Literal["sales", "refunded_sales", "top_ups", "refunded_top_ups"]
COUNTED_KINDS = REFUNDABLE | {Kind.REFUND, Kind.DEPOSIT}


class Roster:
    """The current members, and who was a merchant at which time."""

    def __init__(self) -> None:
        self.members = set[str]()
        """The enabled customers who are not merchants."""
        self.activated = set[str]()
        """The members who have a means of logging in."""
        self._merchant_changes_us: dict[str, list[int]] = {}
        """The times at which each user alternately became a merchant and ceased to be one."""

    def add(self, user: User) -> None:
        """Apply the next record of a user. Each user's records must be added oldest first."""
        self.members.discard(user.name)
        self.activated.discard(user.name)
        if user.role == Role.CUSTOMER and user.is_enabled and not user.merchant:
            self.members.add(user.name)
            if user.password_digest or user.passkeys or user.identity:
                self.activated.add(user.name)
        if bool(user.merchant) != len(self._merchant_changes_us.get(user.name, ())) % 2:
            self._merchant_changes_us.setdefault(user.name, []).append(user.set_at_us.get("merchant", 0))

    def classify(self, decision: Decision) -> Figure | None:
        """Return the figure that a decision adds to, if any. A stall that closes keeps its earlier sales."""
        transaction = decision.transaction
        if not decision.is_committed or transaction.kind not in COUNTED_KINDS:
            return None
        to_merchant = self._was_merchant(transaction.payee, decision.decided_at_us)
        if transaction.kind is Kind.DEPOSIT:
            return None if to_merchant else "top_ups"
        from_merchant = self._was_merchant(transaction.payer, decision.decided_at_us)
        if transaction.payer == transaction.payee or not (from_merchant or to_merchant):
            return None
        if transaction.kind is Kind.REFUND:
            return "refunded_sales" if from_merchant else "refunded_top_ups"
        return "sales" if to_merchant else "top_ups"

    def _was_merchant(self, user: str, at_us: int) -> bool:
        return sum(changed_us <= at_us for changed_us in self._merchant_changes_us.get(user, ())) % 2 == 1
