"""The record with which staff say again that a deposit or a withdrawal was paid in cash.

Banks do not store `Transaction.is_cash`, so a transaction that is *rescued* from a ledger lacks that mark, and its
decision can never change.
"""

from nodes.core.models import Record


class CashMark(Record, frozen=True):
    """The latest answer of staff about the rescued transaction whose decision has the number ``sequence``."""

    sequence: int
    is_cash: bool
    actor: str
    marked_at_us: int
