"""Defines who counts as a member, and which transactions count as sales and as top-ups.

A sale is a payment to a stall. A top-up is a deposit for a member, or a merchant's payment to a member, which is
how a cashier pays out her float. Money that goes into a float is neither.
"""

from typing import Literal

from nodes.core.kinds import REFUNDABLE
from nodes.core.models import Kind
from nodes.core.roles import Role
from nodes.core.users.registry import User

Figure = Literal["sales", "refunded_sales", "top_ups", "refunded_top_ups"]
_Party = Literal["member", "stall", "cashier"]
COUNTED_KINDS = REFUNDABLE | {Kind.REFUND, Kind.DEPOSIT}


class Roster:
    """The current members, and who was a merchant at which time."""

    def __init__(self) -> None:
        self.members = set[str]()
        """The enabled customers who are not merchants."""
        self.activated = set[str]()
        """The members who have a means of logging in."""
        self._changes: dict[str, list[tuple[int, _Party]]] = {}
        """For each user who has ever been a merchant, the times at which the user became another party."""

    def add(self, user: User) -> None:
        """Apply the next record of a user. Each user's records must be added oldest first."""
        self.members.discard(user.name)
        self.activated.discard(user.name)
        if user.role == Role.CUSTOMER and user.is_enabled and not user.merchant:
            self.members.add(user.name)
            if user.password_digest or user.passkeys or user.identity:
                self.activated.add(user.name)
        party: _Party = "member"
        if user.merchant:
            party = "cashier" if user.merchant.is_cashier else "stall"
        if user.merchant or user.name in self._changes:
            changes = self._changes.setdefault(user.name, [])
            if not changes or changes[-1][1] != party:
                changes.append((user.set_at_us.get("merchant", 0), party))

    def classify(self, at_us: int, kind: int, payer_name: str, payee_name: str) -> Figure | None:
        """Return the figure that a committed transaction of the `COUNTED_KINDS` adds to, if any.

        A stall that closes keeps its earlier sales.
        """
        payee = self._party_at(payee_name, at_us)
        if kind == Kind.DEPOSIT:
            return "top_ups" if payee == "member" else None
        if payer_name == payee_name:
            return None
        payer = self._party_at(payer_name, at_us)
        is_refund = kind == Kind.REFUND
        if is_refund:
            payer, payee = payee, payer
        if payee == "stall":
            return "refunded_sales" if is_refund else "sales"
        if payee == "member" and payer != "member":
            return "refunded_top_ups" if is_refund else "top_ups"
        return None

    def _party_at(self, user: str, at_us: int) -> _Party:
        for since_us, party in reversed(self._changes.get(user, ())):
            if since_us <= at_us:
                return party
        return "member"
