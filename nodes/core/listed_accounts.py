"""The rule that a user name is valid only at the banks at which the registry lists an account for it.

Histories, events and sales belong to a name, and a bank can add an account of any name to its own database.
Without this rule, that bank could collect payments which the real owner of the name would see as received.

The coordinator applies the rule when a transaction starts. It does not affect outcomes that are already recorded.
"""

from collections.abc import Container

from nodes.core.kinds import NEVER_BLOCKED
from nodes.core.models import THE_BANK, Reason, Transaction


def check_listed(transaction: Transaction, listed: Container[tuple[str, str]]) -> Reason | None:
    """Return the reason to decline a transaction with an account that is not ``listed`` as (user, bank).

    An earlier authorization or mandate can always be ended, so that no money stays reserved for ever.
    """
    if (transaction.payer, transaction.payer_bank) not in listed and transaction.payer != THE_BANK:
        reason = Reason.PAYER_ACCOUNT_NOT_FOUND
    elif (transaction.payee, transaction.payee_bank) not in listed and transaction.payee != THE_BANK:
        reason = Reason.PAYEE_ACCOUNT_NOT_FOUND
    else:
        return None
    return None if transaction.kind in NEVER_BLOCKED else reason


def is_at_other_bank(name: str, bank: str, transaction: Transaction) -> bool:
    """Return whether a transaction uses an account with this ``name`` at a bank other than ``bank``."""
    return (transaction.payer == name and transaction.payer_bank != bank) or (
        transaction.payee == name and transaction.payee_bank != bank
    )
