"""Finds the debits that seem to have paid a debt to another bank, and that nobody has marked as settlements.

A credit from another bank needs no search, because it waits in the unmatched list.
"""

from datetime import date
from functools import partial

from nodes.core.closed_loop.bank_debts import Transfer
from nodes.core.closed_loop.reconciliation import EntryFacts
from nodes.gateway.batch import ReadState
from nodes.gateway.services.reconciliation.books import Books
from nodes.storage.books import AFTER_ALL_ENTRIES, BEFORE_ALL_ENTRIES, Position

_STEP_DEBITS = 200


async def count_unmarked_settlements(books: Books) -> int:
    """Return the number of debits whose amounts the ``books`` would stop counting twice if they were marked."""

    async def read(before: Position, state: ReadState) -> Position:
        reader = state.store.books
        first = await reader.find_entry_step(cut.bank, before)
        found = await reader.list_entries(books.entry_scope, first, before, [EntryFacts.BOOKED], _STEP_DEBITS)
        if len(found) == _STEP_DEBITS:
            first = found[-1][1].booking_date, found[-1][1].id
        marked.extend(await reader.list_marked(cut.bank, first, before, cut.last_booking_date))
        debits.extend(
            Transfer(date.fromisoformat(debit.booking_date), debit.amount_minor)
            for _, debit in found
            if not (debit.is_reversal or debit.payout_reference)
        )
        return first

    cut, marked, debits = books.cut, list[Transfer](), list[Transfer]()
    if not (books.real.first_date and any(debt.debtor == cut.bank for debt in cut.debts)):
        return 0
    position = AFTER_ALL_ENTRIES
    while position != BEFORE_ALL_ENTRIES:
        position = await books.engine.read(partial(read, position))
    debts = await books.read_debts()
    return debts.count_unmarked(marked, debits, date.fromisoformat(books.real.first_date), cut.last_day)
