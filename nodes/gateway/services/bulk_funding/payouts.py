"""Checks a payout against the gateway's records, because an operator can send any rows without the console's page.

A stall is owed its closing balance, less everything that has been withdrawn since, whether by hand or for another
window.
"""

from interbank.v1.settlement_pb2 import ListWindowAccountsRequest
from nodes.core.closed_loop.batches import Batch, account_of, is_final_decline
from nodes.core.models import Kind
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.services.bulk_funding.attempts import scan_committed
from nodes.gateway.services.payments.lookup import find_window
from nodes.gateway.services.settlement.accounts import list_window_accounts
from nodes.rpc.errors import FailedPrecondition


async def check_payout(engine: PaymentEngine, batch: Batch, proposed_after: int | None = None) -> dict[str, int]:
    """Return what each stall is owed, in minor units. The payout's rows must have been matched with the records.

    Raises `FailedPrecondition` if a row that is left exceeds what its account is owed, or another `RpcError`.
    For an accepted proposal, pass ``proposed_after``, so that the rows that it does not try again are ignored.
    """
    window = await engine.query(lambda state: find_window(state, batch.window))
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
    async for decision in scan_committed(engine, Kind.WITHDRAWAL, window.until):
        if (account := account_of(decision.transaction)) in owed_minor:
            owed_minor[account] = max(0, owed_minor[account] - decision.transaction.amount_minor)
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
                problem = f"is owed only {batch.money(owed_minor[left.account])} for window {window.number}"
            raise FailedPrecondition(f"{left.account} {problem}: open the window's payouts, and start again")
    return owed_minor
