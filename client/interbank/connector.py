"""The contract between a bank's node and the institution's own ledger: three calls, which a connector implements.

The node runs two-phase commit, and calls the connector to move money. A hold is a transfer to `SUSPENSE`, so the
ledger needs no holds of its own, and there is no call to cancel anything.

1. A transfer is atomic, and durable before it is answered. The transfers of one call take effect in order, and
   the refusal of one does not affect the others. Several calls may run at once.
2. **The first answer for an id is final, also a refusal.** Store it in the same database transaction as the
   balances, never delete it, and give it again whenever the id is repeated.
3. An id that is repeated with other content is an error: raise, and apply nothing of that transfer. To the node,
   an exception or a timeout means that the outcome is unknown, and it repeats the call.
4. The check of funds is atomic with the debit, also against the ledger's other business.
5. **The connector knows only the accounts that the institution has linked to a user**, under that user's name.
   Otherwise whoever can add a user named ``treasury`` could spend the account of that name.
6. It also knows the `OWN_ACCOUNTS`, which start at 0. Only the connector touches `SUSPENSE` and `CLEARING`.
7. An applied transfer is listed once, unchanged, from the moment that it is answered. Once a position has been
   listed, no lower one may appear.

This module needs only the standard library. docs/how-to/own-ledger.md is the guide.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal, Protocol

SUSPENSE = "@suspense"
"""The money of payments in flight and of open authorizations. It is never negative."""
CLEARING = "@clearing"
"""What the bank owes the other banks, net. It may be negative."""
SETTLEMENT = "@settlement"
"""The other side of `CLEARING` when a window is settled. It may be negative."""
UNAPPLIED = "@unapplied"
"""Takes the place of a customer's account that refuses a transfer which must happen. It may be negative."""
OWN_ACCOUNTS = SUSPENSE, CLEARING, SETTLEMENT, UNAPPLIED

Refusal = Literal[
    "insufficient_funds", "account_not_found", "account_frozen", "account_closed", "currency_mismatch", "declined"
]
"""Why a transfer is refused. ``declined`` is for any reason of the institution's own."""
Status = Literal["active", "frozen", "closed"]


@dataclass(frozen=True, slots=True)
class Transfer:
    """An order to lower the balance of ``debit``, and to raise that of ``credit``, by ``amount_minor``.

    ``id`` has 32 hexadecimal digits. ``amount_minor`` is from 1 to 2**63 - 1, in minor units of the ISO 4217
    ``currency``. ``reference`` is up to 255 characters of ASCII, and must come back unchanged.
    """

    id: str
    debit: str
    credit: str
    amount_minor: int
    currency: str
    reference: str


@dataclass(frozen=True, slots=True)
class Answer:
    """The final answer for the transfer with this ``id``. It was applied if there is no ``refusal``."""

    id: str
    refusal: Refusal | None = None


@dataclass(frozen=True, slots=True)
class Account:
    """An account, under the name by which it was asked for. ``available_minor`` is what can be debited now."""

    name: str
    currency: str
    status: Status
    balance_minor: int
    available_minor: int


@dataclass(frozen=True, slots=True)
class Posting:
    """A transfer that was applied. ``position`` is positive, never changes, and may have gaps."""

    position: int
    transfer: Transfer


class Connector(Protocol):
    """What the node calls, from several threads at once. No list has more than 1,000 items."""

    def transfer(self, transfers: Sequence[Transfer]) -> Sequence[Answer]:
        """Apply or refuse each transfer, and return one answer for each, in the same order."""

    def accounts(self, names: Sequence[str]) -> Sequence[Account]:
        """Return those of the accounts that exist and are linked, in any order."""

    def transfers(self, after: int, limit: int) -> Sequence[Posting]:
        """Return the first ``limit`` applied transfers whose positions are above ``after``, in that order.

        Return fewer only if there are no more. A transfer is listed from the moment that it is answered.
        Positions follow the order of commits: once one has been listed, no lower one may appear.
        """
