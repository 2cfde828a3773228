"""Calculates each bank's deposits, withdrawals and closing balance for a settlement window.

The calculation works backwards from the banks' current totals, because only the banks know the opening balances
that have no decision. It reads the operator's transactions since the window opened, and never reads a payment.
"""

from collections import Counter
from collections.abc import AsyncIterator
from functools import partial

from interbank.v1 import settlement_pb2 as pb
from nodes.core.kinds import ACCOUNT_OPERATIONS, FROM_BANK, TO_BANK
from nodes.core.models import BY_OPERATOR, Decision
from nodes.core.settlement import Window
from nodes.gateway.banks.snapshots import SnapshotUnavailable
from nodes.gateway.batch import GatewayState, ReadState
from nodes.gateway.engine import PaymentEngine
from nodes.rpc.errors import RETRY_AFTER_S, Unavailable

_PAGE_SIZE = 500


async def read_balances(engine: PaymentEngine, window: Window) -> list[pb.WindowBalance]:
    """Return a row for each bank, ordered by name. Raises `Unavailable` if no snapshot can be taken."""
    sequence, currency, closing = await engine.query(partial(_sum_transfers, window))
    try:
        snapshot = await engine.snapshots.take()
    except SnapshotUnavailable as error:
        raise Unavailable(f"cannot read the banks' totals: {error}", retry_after_s=RETRY_AFTER_S) from error
    deposits, withdrawals = Counter[str](), Counter[str]()
    async for decision in _operator_commits(engine, window.after, snapshot.head.last_sequence):
        transaction = decision.transaction
        # A settlement changes no customer's balance. `_sum_transfers` has offset those up to `sequence`.
        if transaction.kind not in ACCOUNT_OPERATIONS and decision.sequence <= sequence:
            continue
        in_minor = transaction.amount_minor if transaction.kind in FROM_BANK else 0
        out_minor = transaction.amount_minor if transaction.kind in TO_BANK else 0
        if decision.sequence <= window.until:
            deposits[transaction.payer_bank] += in_minor
            withdrawals[transaction.payee_bank] += out_minor
        else:
            closing[transaction.payer_bank] -= in_minor
            closing[transaction.payee_bank] += out_minor
    paid_in = {
        bank.bank: sum(totals.paid_in_minor for totals in bank.totals)
        for bank in snapshot.banks
        if not (bank.has_own_ledger or window.is_recovered)
    }
    return [
        pb.WindowBalance(
            bank=bank,
            currency=currency,
            deposits_minor=str(deposits[bank]),
            withdrawals_minor=str(withdrawals[bank]),
            closing_minor=str(paid_in[bank] + closing[bank]) if bank in paid_in else "",
        )
        for bank in sorted({*snapshot.positions, *snapshot.absent, *deposits, *withdrawals})
    ]


async def _sum_transfers(window: Window, state: GatewayState) -> tuple[int, str, Counter[str]]:
    """Return the newest sequence number, the currency, and a correction to each bank's paid-in total.

    The correction adds the net transfers up to the end of ``window``, and removes all settlements so far.
    """
    net_minor, totals = Counter[str](), state.coordinator.totals
    earlier = [closed for closed in state.windows.closed.values() if closed.number < window.number]
    for period in (*earlier, window):
        for debt in period.debts():
            net_minor.update({debt.creditor: debt.amount_minor, debt.debtor: -debt.amount_minor})
    for creditor, debts in totals.settled.items():
        net_minor[creditor] -= sum(debts.values())
        net_minor.update(debts)
    sequence, settings = totals.sequence, await state.store.registry.newest_banks()
    return sequence, settings.currency if settings else "", net_minor


async def _operator_commits(engine: PaymentEngine, after: int, until: int) -> AsyncIterator[Decision]:
    async def read_page(state: ReadState) -> list[Decision]:
        return await state.store.history_after(BY_OPERATOR, after, _PAGE_SIZE)

    while after < until and (page := await engine.read(read_page)):
        after = page[-1].sequence
        for decision in page:
            if decision.is_committed and decision.sequence <= until:
                yield decision
