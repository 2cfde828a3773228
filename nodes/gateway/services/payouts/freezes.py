"""The freeze with which a step back in time protects the money of a payout in doubt.

Its payment ID is from that payout's series, which tells it from a freeze that staff have ordered. A resolution
lifts only such a freeze, and credits only the bank transfers that such a freeze has declined.
"""

from collections.abc import Sequence
from functools import partial

from nodes.core.closed_loop.bank_transfers import BankTransfer, is_worth_repeating
from nodes.core.closed_loop.payouts import Payout
from nodes.core.funding.payout_ids import payout_id_of
from nodes.core.models import BY_OPERATOR, THE_BANK, Kind, Reason, Transaction
from nodes.gateway.batch import ReadState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.services.bank_statements.outcomes import Item
from nodes.gateway.services.payments.attempts import Series, load_series
from nodes.gateway.services.payments.committed import find_status_change
from nodes.storage.copy import pages

_PAGE = 100
_MEMOS = {Kind.FREEZE: "A payout is in doubt", Kind.UNFREEZE: "A payout is no longer in doubt"}


def status_change(payout: Payout, kind: Kind, payment_id: bytes, currency: str, actor: str) -> Transaction:
    """Return the transaction that freezes or unfreezes an account because of a payout."""
    terms = payout.user, payout.bank, THE_BANK, payout.bank, 0, currency, _MEMOS[kind], kind
    return Transaction(payment_id, *terms, other_initiator=BY_OPERATOR, actor=actor)


async def list_status_changes(
    kind: Kind, payouts: Sequence[Payout], currency: str, actor: str, state: ReadState
) -> list[Transaction]:
    """Return a freeze or an unfreeze for each account whose last change was a payout's opposite one."""
    opposite = Kind.FREEZE if kind is Kind.UNFREEZE else Kind.UNFREEZE
    orders = []
    for payout in payouts:
        last = await find_status_change(state.store, payout.user, payout.bank, state.last_sequence + 1)
        if last and payout_id_of(last.payment_id, opposite):
            series = Series.of_payout(payout.id, kind)
            await load_series(state.store, [series])
            orders.append(status_change(payout, kind, series.next_id(), currency, actor))
    return orders


async def find_frozen_out(engine: PaymentEngine, items: Sequence[Item]) -> list[BankTransfer]:
    """Return the matched transfers that were declined because a payout in doubt had frozen their accounts."""
    declined = [item.transfer for item in items if item.transfer and item.is_creditable]
    found = []
    for page in pages(declined, _PAGE):
        found += await engine.read(partial(_keep_frozen_out, page))
    return found


async def _keep_frozen_out(transfers: Sequence[BankTransfer], state: ReadState) -> list[BankTransfer]:
    series = {transfer: Series.of_row_id(transfer.row_id) for transfer in transfers}
    await load_series(state.store, series.values())
    found = []
    for transfer in transfers:
        declines = [attempt for attempt in series[transfer].attempts() if not is_worth_repeating(attempt)]
        if declines and declines[-1].reason is Reason.PAYEE_CANNOT_RECEIVE:
            user = transfer.account.partition("@")[0]
            change = await find_status_change(state.store, user, transfer.bank, declines[-1].sequence)
            if change and payout_id_of(change.payment_id, Kind.FREEZE):
                found.append(transfer)
    return found
