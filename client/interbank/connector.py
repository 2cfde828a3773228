"""The interface through which a bank's node moves money in the institution's own ledger.

An institution that keeps its accounts in an existing ledger provides a *connector*, which is an object with the
three methods of `Connector`. The bank's node takes part in two-phase commit with the gateway, and calls the
connector whenever money has to move. To hold money for a payment, the node transfers it to the `SUSPENSE` account.
The ledger therefore does not need to support holds, and there is no call that cancels a transfer.

A connector must follow these rules:

1. Apply each transfer atomically, and make it durable before you return its result. Apply the transfers of one
   call in order. Refusing one transfer must not affect the others. Several calls may run concurrently.
2. **The first result for a transfer ID is final, even if the transfer was refused.** Store the result in the same
   database transaction as the balances, and never delete it. Return the stored result whenever the ID is sent
   again.
3. If an ID is sent again with different content, raise an exception and do not apply that transfer. The node
   treats an exception or a timeout as an unknown outcome, and repeats the call.
4. Check the available funds and debit the account in one atomic step, so that no other activity in the ledger,
   such as a cash withdrawal, can come in between.
5. **Expose only the accounts that the institution has explicitly linked to a user**, and expose each under that
   user's name. Otherwise, anyone who can add a user named ``treasury`` could spend the money in a ledger account
   of that name.
6. Also provide the four internal accounts in `OWN_ACCOUNTS`, each with an initial balance of 0. Only the connector
   may change the balances of `SUSPENSE` and `CLEARING`.
7. From the moment that you return the result of an applied transfer, `Connector.transfers` must list that transfer
   exactly once and unchanged. Once you have listed a position, no transfer may appear later at a lower position.

This module needs only the standard library. For a guide to writing a connector, see docs/how-to/own-ledger.md.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal, Protocol

SUSPENSE = "@suspense"
"""The internal account that holds the money of payments in flight and of open authorizations.

Its balance is never negative.
"""
CLEARING = "@clearing"
"""The internal account that records the net amount that the bank owes the other banks. It may be negative."""
SETTLEMENT = "@settlement"
"""The internal account that is booked against `CLEARING` when the banks settle a settlement window.

Its balance may be negative.
"""
UNAPPLIED = "@unapplied"
"""The internal account that replaces a customer's account when that account refuses a mandatory transfer.

For example, it receives a committed payment whose payee's account has been closed in the meantime. Its balance may
be negative.
"""
OWN_ACCOUNTS = SUSPENSE, CLEARING, SETTLEMENT, UNAPPLIED
"""The names of the four internal accounts that every connector must provide."""

Refusal = Literal[
    "insufficient_funds", "account_not_found", "account_frozen", "account_closed", "currency_mismatch", "declined"
]
"""The reasons for which a connector can refuse a transfer.

Use ``declined`` for any reason that is specific to the institution.
"""
Status = Literal["active", "frozen", "closed"]
"""The possible values of `Account.status`."""


@dataclass(frozen=True, slots=True)
class Transfer:
    """An instruction from the bank's node to move an amount from one account in the ledger to another."""

    id: str
    """The idempotency key of the transfer, as 32 hexadecimal digits in lower case."""
    debit: str
    """The account whose balance decreases, given as a user's name or as one of the `OWN_ACCOUNTS`."""
    credit: str
    """The account whose balance increases, given as a user's name or as one of the `OWN_ACCOUNTS`."""
    amount_minor: int
    """The amount in minor units of the currency, from 1 to ``2**63 - 1``."""
    currency: str
    """The currency, as an ISO 4217 code."""
    reference: str
    """The node's description of the transfer, of up to 255 ASCII characters.

    Store it, and return it unchanged from `Connector.transfers`.
    """


@dataclass(frozen=True, slots=True)
class Answer:
    """The final result of one transfer, which the connector has either applied or refused."""

    id: str
    """The `Transfer.id` of the transfer that this result belongs to."""
    refusal: Refusal | None = None
    """The reason for refusing the transfer, or None if the transfer was applied."""


@dataclass(frozen=True, slots=True)
class Account:
    """The current state of an account in the ledger, as returned by `Connector.accounts`."""

    name: str
    """The name of the account, exactly as the node requested it."""
    currency: str
    """The currency of the account, as an ISO 4217 code."""
    status: Status
    """The status of the account, which is ``"active"``, ``"frozen"`` or ``"closed"``."""
    balance_minor: int
    """The balance in minor units. A credit increases it, and a debit decreases it."""
    available_minor: int
    """The amount that can be debited now, in minor units.

    It equals the balance unless the institution has its own holds or overdrafts.
    """


@dataclass(frozen=True, slots=True)
class Posting:
    """An applied transfer together with its position in the ledger, as returned by `Connector.transfers`."""

    position: int
    """A positive number that orders the applied transfers by the time at which they were committed.

    The position of a transfer never changes. There may be gaps between positions.
    """
    transfer: Transfer
    """The transfer, exactly as the node sent it."""


class Connector(Protocol):
    """The three methods that a bank's node calls to use the institution's own ledger.

    The node calls the methods from several threads at once, so they must be thread-safe. No list in an argument or
    a result has more than 1,000 items.
    """

    def transfer(self, transfers: Sequence[Transfer]) -> Sequence[Answer]:
        """Apply or refuse each transfer, in the order given.

        If a transfer's ID has been sent before, return the stored result and do not apply the transfer again.
        Raise an exception if the ID was sent before with different content.

        Returns:
            One result for each transfer, in the same order as ``transfers``.
        """

    def accounts(self, names: Sequence[str]) -> Sequence[Account]:
        """Look up accounts by name.

        Args:
            names: The names of users, or of internal accounts from `OWN_ACCOUNTS`.

        Returns:
            The requested accounts, in any order. Omit a name that has no account, or whose account is not linked
            to a user.
        """

    def transfers(self, after: int, limit: int) -> Sequence[Posting]:
        """List the applied transfers in ascending order of position.

        A transfer must be listed from the moment that `transfer` returns its result. Positions must follow the
        order in which the transfers were committed, so that no transfer ever appears below a position that has
        already been listed.

        Args:
            after: List only transfers whose position is greater than this number. The node passes 0 to start at
                the beginning.
            limit: The number of transfers to return. Return fewer only if there are no more.
        """
