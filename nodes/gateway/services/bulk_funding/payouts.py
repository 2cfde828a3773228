"""Finds what the stalls are owed, for payout runs and for the payout batches of release 3.1.

A stall is owed its closing balance, less everything that has been withdrawn since, whether by hand or for another
window. A payout that has been put back does not count.
"""

import asyncio
from functools import partial
from weakref import WeakKeyDictionary

from interbank.v1.settlement_pb2 import ListWindowAccountsRequest
from nodes.core.closed_loop.batches import Batch, account_of, is_final_decline
from nodes.core.closed_loop.payouts import PayoutState, payout_id_of, state_of
from nodes.core.models import Kind, Transaction
from nodes.gateway.batch import ReadState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.services.bulk_funding.attempts import scan_committed
from nodes.gateway.services.payments.lookup import find_window
from nodes.gateway.services.payout_evidence.stops import require_startable
from nodes.gateway.services.settlement.accounts import list_window_accounts
from nodes.rpc.errors import FailedPrecondition
from nodes.storage.copy import pages

_locks = WeakKeyDictionary[PaymentEngine, asyncio.Lock]()


def payout_lock(engine: PaymentEngine) -> asyncio.Lock:
    """Return the lock to hold from `find_owed` until the withdrawals, because two windows share their takings."""
    return _locks.setdefault(engine, asyncio.Lock())


async def find_owed(engine: PaymentEngine, number: int) -> dict[str, int]:
    """Return what each stall's account is owed for a closed window, in minor units. Raises `RpcError`."""
    window = await engine.query(lambda state: find_window(state, number))
    if not window.closed_at_us:
        raise FailedPrecondition(f"window {window.number} has no payouts, because it is still open")
    owed_minor, query = dict[str, int](), ListWindowAccountsRequest(number=window.number, merchants_only=True)
    while True:
        page = await list_window_accounts(engine, query)
        for row in page.accounts:
            if row.merchant_name and row.closing_minor and not row.is_cashier:
                owed_minor[row.account] = int(row.closing_minor)
        if not page.next_page_token:
            break
        query.page_token = page.next_page_token
    withdrawals = [
        decision.transaction
        async for decision in scan_committed(engine, Kind.WITHDRAWAL, window.until)
        if account_of(decision.transaction) in owed_minor
    ]
    for some in pages(withdrawals):
        for withdrawal in await engine.read(partial(_omit_put_back, some)):
            account = account_of(withdrawal)
            owed_minor[account] = max(0, owed_minor[account] - withdrawal.amount_minor)
    return owed_minor


async def _omit_put_back(withdrawals: list[Transaction], state: ReadState) -> list[Transaction]:
    payouts = await state.store.tables.payouts.load_many({payout_id_of(it.payment_id) for it in withdrawals})
    put_back = {payout.id for payout in payouts.values() if state_of(payout) is PayoutState.PUT_BACK}
    return [withdrawal for withdrawal in withdrawals if payout_id_of(withdrawal.payment_id) not in put_back]


async def check_payout(engine: PaymentEngine, batch: Batch, proposed_after: int | None = None) -> dict[str, int]:
    """Return what each stall is owed, in minor units. The payout's rows must have been matched with the records.

    Raises `FailedPrecondition` if a row that is left exceeds what its account is owed, or another `RpcError`.
    For an accepted proposal, pass ``proposed_after``, so that the rows that it does not try again are ignored.
    """
    if not any(progress.decision for progress in batch.rows):  # Like a run, a list that has begun can be finished.
        for bank in {progress.row.account.partition("@")[2] for progress in batch.rows}:
            await engine.query(partial(require_startable, bank, ""))
    owed_minor = await find_owed(engine, batch.window)
    for progress in batch.rows:
        if (
            proposed_after is not None
            and progress.decision
            and is_final_decline(progress.decision, proposed_after)
        ):
            continue
        if progress.is_left and (left := progress.row).amount_minor > owed_minor.get(left.account, 0):
            problem = "is not a stall"
            if left.account in owed_minor:
                problem = f"is owed only {batch.money(owed_minor[left.account])} for window {batch.window}"
            raise FailedPrecondition(f"{left.account} {problem}: open the window's payouts, and start again")
    return owed_minor
