"""The transfers that each kind of transaction makes in an institution's own ledger (`interbank.connector`).

In the table, "A to B" is a transfer from account A to account B.

    kind                     bank     before the vote        on commit                      on abort
    -----------------------  -------  ---------------------  -----------------------------  --------------------
    payment, refund, charge  payer's  customer to suspense   suspense to the payee          suspense to customer
    authorization            payer's  customer to suspense                                  suspense to customer
    capture                  payer's  look up the customer   suspense to the payee, and
                                                             the rest to the customer
    void, expiry             payer's                         suspense to customer
    kinds that move money    payee's  look up the customer   clearing to customer
    authorization, mandate   either   look up the customer
    settlement               both                            between clearing and settlement

The *suspense* account contains the money of payments in flight and of open authorizations. The *clearing* account
tracks what the bank owes other banks, and takes the place of the payee if the payee is at another bank. The
institution itself handles deposits, withdrawals and changes to an account's status.

Each transfer has a reference that consists of the payment ID, the initiator, the epoch, the step and the
*generation*. The transfer's ID is a hash of that reference. The commit and the abort of a hold use the same step,
and hence the same ID, so the ledger cannot apply both. Each reconciliation starts a new generation, because epoch
numbers can be reused after a recovery.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from hashlib import sha256

from interbank.connector import CLEARING, OWN_ACCOUNTS, SETTLEMENT, SUSPENSE, UNAPPLIED, Transfer
from nodes.core.kinds import NEVER_BLOCKED, NEW_DEBITS, RELEASES, TRANSFERS
from nodes.core.ledger import Account, Hold, counterparty_bank
from nodes.core.validation import format_payment_id

_CORRECTION = "correction"
_IN_PLACE_OF = " in place of "
"""Part of a stored reference, from which the ID of a transfer is derived, so it must not change."""


def accounts_to_look_up(hold: Hold) -> list[str]:
    """Return the customer accounts that must be looked up and found active before the bank votes yes.

    An account that is debited before the vote is left out, because the debit itself shows whether it is active.
    """
    if hold.kind in NEVER_BLOCKED:
        return []
    names = [hold.credit_account] if hold.kind in NEW_DEBITS else [hold.debit_account, hold.credit_account]
    return [name for name in names if is_customer(name)]


def is_debited_first(hold: Hold) -> bool:
    """Return whether the ledger must apply the transfer from `debit_of` before the bank votes yes."""
    return hold.kind in NEW_DEBITS and is_customer(hold.debit_account)


def debit_of(hold: Hold, generation: str) -> Transfer:
    """Return the transfer that moves a hold's amount from the customer's account to the suspense account."""
    return _step(hold, "hold", generation, hold.debit_account, SUSPENSE, hold.amount_minor)


def on_commit(hold: Hold, generation: str) -> list[Transfer]:
    """Return the transfers to make when a hold is committed."""
    payer, is_payers_bank = hold.debit_account, is_customer(hold.debit_account)
    if hold.kind in RELEASES:
        return [_step(hold, "end", generation, SUSPENSE, payer, hold.amount_minor)] if is_payers_bank else []
    if hold.kind not in TRANSFERS:
        return []
    source, target = SUSPENSE if is_payers_bank else ledger_name(payer), ledger_name(hold.credit_account)
    transfers = [_step(hold, "end", generation, source, target, hold.amount_minor)]
    if hold.released_minor and is_payers_bank:
        transfers.append(_step(hold, "rest", generation, SUSPENSE, payer, hold.released_minor))
    return transfers


def on_abort(hold: Hold, generation: str) -> list[Transfer]:
    """Return the transfers to make when a hold is aborted, assuming that its debit (if any) was applied."""
    if not is_debited_first(hold):
        return []
    return [_step(hold, "end", generation, SUSPENSE, hold.debit_account, hold.amount_minor)]


def redirected(refused: Transfer) -> Transfer | None:
    """Return a replacement for a refused transfer, which uses `UNAPPLIED` instead of the customer's account.

    Return None if the transfer does not involve a customer's account.
    """
    debit, credit = (UNAPPLIED if is_customer(name) else name for name in (refused.debit, refused.credit))
    customer = next(filter(is_customer, (refused.debit, refused.credit)), None)
    reference = f"{refused.reference}{_IN_PLACE_OF}{customer}"
    return _transfer(reference, debit, credit, refused.amount_minor, refused.currency) if customer else None


def replaced_customer(transfer: Transfer) -> str:
    """Return the customer that `UNAPPLIED` replaces in a `redirected` transfer, or "" for any other transfer."""
    return transfer.reference.partition(_IN_PLACE_OF)[2]


def is_customer(name: str) -> bool:
    """Return whether an account name, in either the node or the institution's ledger, belongs to a customer."""
    return name[:1] != "@"


def ledger_name(name: str) -> str:
    """Return the account in the institution's ledger that corresponds to one of the node's accounts."""
    if is_customer(name):
        return name
    return CLEARING if counterparty_bank(name) else SETTLEMENT


# -- reconciliation -------------------------------------------------------------


def add_expected(net_minor: Counter[str], accounts: Iterable[Account]) -> None:
    """Add the expected net change of each ledger account to ``net_minor``, based on the node's ``accounts``."""
    for account in accounts:
        set_aside_minor = account.held + account.reserved if account.is_customer else 0
        net_minor[ledger_name(account.name)] += account.posted - set_aside_minor
        net_minor[SUSPENSE] += set_aside_minor


def subtract_transfers(net_minor: Counter[str], transfers: Iterable[Transfer]) -> None:
    """Subtract the effect of ``transfers`` from ``net_minor``.

    A `redirected` transfer is attributed to the customer for whom it was intended.
    """
    for transfer in transfers:
        customer = replaced_customer(transfer)
        for name, sign in ((transfer.debit, 1), (transfer.credit, -1)):
            net_minor[customer if customer and name == UNAPPLIED else name] += sign * transfer.amount_minor


def corrections(missing_minor: Mapping[str, int], currency: str, generation: str) -> list[Transfer]:
    """Return the transfers that adjust each account by its amount in ``missing_minor``.

    The amounts must sum to 0. Every transfer goes to or from the suspense account.
    """
    assert not sum(missing_minor.values()), "transfers neither create nor destroy money"
    return [
        _transfer(f"{_CORRECTION} {name} {generation}", *sides, abs(minor), currency)
        for name, minor in sorted(
            missing_minor.items(), key=lambda balance: (balance[1] > 0, balance[0] in OWN_ACCOUNTS)
        )
        if minor and name != SUSPENSE
        for sides in [(SUSPENSE, name) if minor > 0 else (name, SUSPENSE)]
    ]


def is_correction(transfer: Transfer) -> bool:
    """Return whether a transfer is one of the `corrections`, or the redirected replacement of a correction."""
    return transfer.reference.startswith(_CORRECTION)


def refills_suspense(transfer: Transfer) -> bool:
    """Return whether a transfer is a correction that pays into the suspense account.

    Later transfers out of the suspense account rely on that money.
    """
    return transfer.credit == SUSPENSE and is_correction(transfer)


def _step(hold: Hold, step: str, generation: str, debit: str, credit: str, amount_minor: int) -> Transfer:
    reference = f"{format_payment_id(hold.payment_id)} {hold.initiator} {hold.epoch} {step} {generation}"
    return _transfer(reference, debit, credit, amount_minor, hold.currency)


def _transfer(reference: str, debit: str, credit: str, amount_minor: int, currency: str) -> Transfer:
    return Transfer(sha256(reference.encode()).hexdigest()[:32], debit, credit, amount_minor, currency, reference)
