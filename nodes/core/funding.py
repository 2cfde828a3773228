"""The rules for a batch of deposits or withdrawals."""

import unicodedata
from typing import NamedTuple

from interbank.sanitize import quote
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


def normalize_row_id(text: str) -> str:
    """Return a row ID without the differences that retyping it or saving it from a spreadsheet can cause.

    Payment IDs are derived from the result, so it must never change. Apply this function only once, because
    removing a space can join characters that a second call would compose. Raises ValueError.
    """
    if not (row_id := "".join(unicodedata.normalize("NFKC", text).casefold().split())):
        raise ValueError("the id is empty: give every row an id")
    if not row_id.isprintable():
        raise ValueError(f"the id {quote(text)} contains an invisible character: remove that character")
    return (row_id.lstrip("0") or "0") if row_id.isdigit() else row_id
