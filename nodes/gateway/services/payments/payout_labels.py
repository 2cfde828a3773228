"""Marks the payouts among a customer's transactions, so that a console can name them in any language.

Only the payment ID identifies a payout, because an operator can write anything in a memo.
"""

from collections.abc import Iterable
from datetime import date
from functools import lru_cache, partial
from uuid import UUID

from interbank.file_registration import file_payment_id
from interbank.v1 import payment_pb2 as pb
from nodes.core.funding.batches import payout_row_id
from nodes.core.funding.payout_ids import payout_id_of
from nodes.core.kinds import FUNDING
from nodes.core.models import Kind
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.services.payments.periods import read_month


async def label_payouts(engine: PaymentEngine, payments: Iterable[pb.Payment]) -> None:
    """Set ``is_payout`` and ``payout_month``. A page without a deposit or a withdrawal costs no query."""
    if funding := [payment for payment in payments if int(payment.kind) in FUNDING]:
        await engine.query(partial(label_payouts_in, funding))


async def label_payouts_in(payments: Iterable[pb.Payment], state: GatewayState) -> None:
    """Like `label_payouts`, inside a query."""
    for payment in (it for it in payments if int(it.kind) in FUNDING):
        kind, number = Kind(payment.kind), 0
        if payout_id := payout_id_of(UUID(payment.payment_id).bytes, kind):
            payout = (await state.store.tables.payouts.load_many([payout_id])).get(payout_id)
            run = await state.store.tables.payouts.load_run(payout.run_id) if payout else None
            number = run.window if run else 0
        elif kind is Kind.WITHDRAWAL:
            number = _find_window(payment.payment_id, payment.payer_account, len(state.windows.closed))
        payment.is_payout = bool(payout_id or number)
        if month := await find_month(number, state):
            payment.payout_month = f"{month:%Y-%m}"


async def find_month(number: int, state: GatewayState) -> date | None:
    """Return the first day of the calendar month that the closed window ``number`` covers, if it covers one."""
    if not (window := state.windows.closed.get(number)):
        return None
    return await read_month(state.store, window, state.coordinator.time_zone)


@lru_cache(maxsize=4096)  # An open wallet reads its history every second.
def _find_window(payment_id: str, account: str, newest: int) -> int:
    """Return the window for which a stored batch has paid out with this payment ID, or else 0."""
    for number in range(newest, 0, -1):
        # The last eight digits number the attempts.
        if file_payment_id("", payout_row_id(number, account), 0)[:-8] == payment_id[:-8]:
            return number
    return 0
