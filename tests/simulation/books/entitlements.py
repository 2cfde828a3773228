"""What each member is entitled to, given what has really happened at the real bank.

This module imports nothing from the product, and knows none of its rules, states or IDs. Each transfer has an
amount that no other has, so the committed transactions alone show how often it has reached a wallet.
"""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import date

from tests.simulation.books.model import Movement


@dataclass
class Transfer:
    """Money that a member has really sent to the real account, where it was first booked on ``day``."""

    member: str
    amount_minor: int
    day: date
    recalled_on: date | None = None
    is_recall_known: bool = False
    """Whether the cluster has accepted a statement with the recall."""
    is_sent_back: bool = False
    is_deposited_by_hand: bool = False
    is_moved: bool = False
    is_reclaimed: bool = False
    """Whether the recall has been answered by withdrawing as much of the amount as the member still had."""

    @property
    def is_recalled(self) -> bool:
        """Whether the real bank has taken the money back, with or without marking its debit."""
        return self.recalled_on is not None


@dataclass
class Entitlements:
    """The transfers by their amounts, and the committed transactions."""

    transfers: dict[int, Transfer] = field(default_factory=dict)
    movements: list[Movement] = field(default_factory=list)
    paid_out_minor: Counter[str] = field(default_factory=Counter)
    """What the real bank has sent to each member for payout runs."""
    written_off_minor: Counter[str] = field(default_factory=Counter)
    """What each member had already spent, or been paid, when staff learned of a recall."""

    def deposits_of(self, transfer: Transfer) -> list[Movement]:
        """Return the deposits that have put a transfer into a wallet."""
        return [it for it in self.movements if not it.payer and it.amount_minor == transfer.amount_minor]

    def balance_minor(self, member: str) -> int:
        """Return what a member has in her wallet."""
        return sum(it.amount_minor * ((it.payee == member) - (it.payer == member)) for it in self.movements)

    def check_nobody_has_money_twice(self) -> None:
        """Require that each transfer has reached its sender's wallet or gone back to her, but only once."""
        for movement in self.movements:
            if not (movement.payer or movement.is_opening):
                assert self.transfers[movement.amount_minor].member == movement.payee, f"{movement} is not hers"
        for transfer in self.transfers.values():
            deposits = self.deposits_of(transfer)
            assert len(deposits) + transfer.is_sent_back <= 1, f"{transfer} is paid twice: {deposits}"

    def find_unanswered_recalls(self) -> list[Transfer]:
        """Return the transfers that are still in a wallet, although the cluster knows that they have gone back."""
        recalled = (it for it in self.transfers.values() if it.is_recall_known and not it.is_reclaimed)
        return [transfer for transfer in recalled if self.deposits_of(transfer)]

    def find_unseen_recalls(self, today: date) -> list[Transfer]:
        """Return the credited transfers that went back before today, although no statement has shown that.

        No balance can reveal the recall of a transfer that has moved, or that staff have deposited by hand.
        """
        unseen = (it for it in self.transfers.values() if it.recalled_on and not it.is_recall_known)
        return [
            it
            for it in unseen
            if it.recalled_on < today and self.deposits_of(it) and not (it.is_moved or it.is_deposited_by_hand)
        ]

    def check_everybody_has_her_money(self, members: Iterable[str]) -> None:
        """Once every entry is resolved, require that each member has got exactly what she has sent."""
        for member in members:
            kept = (it for it in self.transfers.values() if not (it.is_recalled or it.is_sent_back))
            sent_minor = sum(transfer.amount_minor for transfer in kept if transfer.member == member)
            spent_minor = sum(it.amount_minor for it in self.movements if it.payer == member and it.payee)
            got_minor = self.balance_minor(member) + spent_minor + self.paid_out_minor[member]
            expected_minor = sent_minor + self.written_off_minor[member]
            assert got_minor == expected_minor, f"{member} has got {got_minor}, and not {expected_minor}"
