"""Finds what the stalls are owed for a settlement window.

A stall is owed its closing balance, less everything that has been withdrawn since, whether by hand or for another
window. A payout that has been put back does not count.
"""

import asyncio
from functools import partial
from weakref import WeakKeyDictionary

from interbank.v1.settlement_pb2 import ListWindowAccountsRequest
from nodes.core.closed_loop.payouts import PayoutState, state_of
from nodes.core.funding.batches import account_of
from nodes.core.funding.payout_ids import payout_id_of
from nodes.core.models import Kind, Transaction
from nodes.gateway.batch import ReadState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.services.payments.committed import scan_committed
from nodes.gateway.services.payments.lookup import find_window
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
