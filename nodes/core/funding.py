"""The rules for a batch of deposits or withdrawals."""

from typing import NamedTuple

from nodes.core.models import Kind, Transaction


class Row(NamedTuple):
    """One deposit or withdrawal. ``account`` is written ``user@BANK``, and ``reason`` becomes the memo."""

    account: str
    amount_minor: int
    reason: str
    row_id: str = ""
    """The row's own idempotency key, if it has one.

    The row IDs of a batch contain no whitespace, so the gateway's other row IDs must contain a space.
    """
    line: int = 0
    """The line of the file that contains the row, for messages."""


def account_of(transaction: Transaction) -> str:
    """Return the customer's account in a deposit or a withdrawal, written ``user@BANK``."""
    if transaction.kind is Kind.DEPOSIT:
        return f"{transaction.payee}@{transaction.payee_bank}"
    return f"{transaction.payer}@{transaction.payer_bank}"
