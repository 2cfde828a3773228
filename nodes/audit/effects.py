"""Defines how each kind of transaction affects money, and how a bank's internal accounts are named.

This module deliberately duplicates parts of `nodes.core.kinds` and `nodes.core.ledger`, so that a mistake in those
modules causes an audit finding.
"""

from nodes.audit.record_types import Entry
from nodes.core.models import Kind, Transaction

CUSTOMER_TRANSFERS = frozenset({Kind.PAYMENT, Kind.REFUND, Kind.CAPTURE, Kind.CHARGE})
"""The kinds of transaction that count towards a settlement window."""
TRANSFERS = CUSTOMER_TRANSFERS | {Kind.DEPOSIT, Kind.WITHDRAWAL, Kind.SETTLEMENT, Kind.OPEN}
"""The kinds of transaction that move their amount from the payer to the payee."""
AUTHORIZATION_ENDINGS = frozenset({Kind.CAPTURE, Kind.VOID, Kind.EXPIRY})
GATEWAY_ONLY = frozenset({Kind.REQUEST, Kind.CANCELLATION, Kind.REQUEST_EXPIRY, Kind.REVOCATION})


def banks_of(transaction: Transaction) -> tuple[str, ...]:
    """Return the banks that must record a transaction."""
    if transaction.kind in GATEWAY_ONLY:
        return ()
    payer_bank, payee_bank = transaction.payer_bank, transaction.payee_bank
    return (payer_bank,) if payer_bank == payee_bank else (payer_bank, payee_bank)


def reserved_by(record: Transaction | Entry) -> int:
    """Return the change (possibly negative) in the payer's reserved minor units when a record commits."""
    if record.kind in AUTHORIZATION_ENDINGS:
        return -record.amount_minor - record.released_minor
    return record.amount_minor if record.kind is Kind.AUTHORIZATION else 0


def paid_in_account(currency: str) -> str:
    """Return the name of the account that is debited for money from outside the cluster."""
    return f"@paid-in/{currency}"


def clearing_account(bank: str, currency: str) -> str:
    """Return the name of the clearing account that records the amount owed to ``bank``."""
    return f"@{bank}/{currency}"


def is_clearing(account: str) -> bool:
    """Return whether an account is a clearing account, which records the amount owed to another bank."""
    return account.startswith("@") and not account.startswith("@paid-in/")


def is_customer(account: str) -> bool:
    """Return whether an account belongs to a user, and not to the bank itself."""
    return not account.startswith("@")
