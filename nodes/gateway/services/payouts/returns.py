"""Checks that the money of a returned payout is really back, before its owner receives it again.

Anybody can send a credit that quotes an end-to-end ID, and can later have their bank recall it.
"""

from collections import defaultdict
from collections.abc import Sequence

from interbank.money import format_money
from nodes.core.closed_loop.bank_transfers import BankTransfer
from nodes.core.closed_loop.batches import limit, shorten
from nodes.core.closed_loop.payouts import Payout
from nodes.gateway.batch import ReadState
from nodes.rpc.errors import FailedPrecondition
from nodes.storage.copy import pages

_PAGE = 500


async def check_returns(payouts: Sequence[Payout], state: ReadState) -> list[str]:
    """Return the warnings for the approver. Raises `FailedPrecondition` if a return may have been recalled."""
    reader, credited = state.store.tables.bank_transfers, dict[str, BankTransfer]()
    # A resolution that has begun may have moved its money, so it must be able to finish.
    payouts = [it for it in payouts if it.return_entry_id and not it.pending_resolution]
    for page in pages([*{it.return_entry_id for it in payouts}], _PAGE):
        credited |= {it.id: it for it in await reader.load_many(page)}
    named, unnamed = (
        defaultdict[str, list[BankTransfer]](list),
        defaultdict[tuple[str, int], list[BankTransfer]](list),
    )
    for bank in {payout.bank for payout in payouts}:
        for entry in await reader.read_payout_problems(bank):
            named[entry.payout_reference] += [] if entry.is_credit else [entry]
        for entry in await reader.read_other_debits(bank, min(it.returned_date for it in payouts)):
            unnamed[bank, entry.amount_minor] += [entry] if entry.is_reversal else []
    fees, unmarked, contested = [], [], []
    for payout in payouts:
        credit = credited.get(payout.return_entry_id)  # A recovery may have lost it.
        alike = unnamed[payout.bank, credit.amount_minor if credit else payout.amount_minor]
        debits = [it for it in alike if it.booking_date >= payout.returned_date]
        debits += named[payout.id] + named[payout.run_id]
        if recall := next((it for it in debits if it.is_reversal and it.is_open), None):
            raise FailedPrecondition(
                f"the reversal of {recall.booking_date} may have recalled the returned payout of {payout.account}",
                advice="ask the bank, and dismiss that reversal first if it concerns something else",
            )
        contested += [payout.account] if debits else []
        unmarked += [] if credit and credit.is_reversal else [payout.account]
        if credit and credit.amount_minor < payout.amount_minor:
            back, whole = (format_money(it.amount_minor, credit.currency) for it in (credit, payout))
            fees.append(f"Only {back} of the {whole} for {payout.account} has come back. You bear the difference.")
    warnings = [*limit(fees)]
    if unmarked:
        warnings.append(
            f"No statement marks the credit for {shorten(unmarked)} as a return. It may be an ordinary transfer,"
            " which its sender can still recall."
        )
    if contested:
        warnings.append(f"Another debit may have paid {shorten(contested)} again. Ask the bank before you accept.")
    return warnings
