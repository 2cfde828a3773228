"""Finds the payment or the refund that a person may be about to repeat by mistake, with a new payment ID."""

import asyncio
from weakref import WeakValueDictionary

from interbank.v1 import payment_pb2 as pb
from nodes.common.clock import clock
from nodes.core.models import Kind, Transaction
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.services.payments.history import list_payments
from nodes.gateway.services.payments.lookup import find_earlier
from nodes.gateway.services.payments.views import describe_payment
from nodes.wire.codec import timestamp_to_proto

_WINDOW_US = 600_000_000
"""For this long after a transaction, its payer is warned before the same amount goes to the same payee."""
_CANDIDATES_MAX = 500


class Duplicates:
    """Looks for duplicates among the transactions in flight and the recent history."""

    def __init__(self, engine: PaymentEngine) -> None:
        self._engine = engine
        self._locks = WeakValueDictionary[tuple[str, str], asyncio.Lock]()

    def lock(self, transaction: Transaction) -> asyncio.Lock:
        """Return the lock to hold from `find` until the decision, so that of two equal ones the second is seen."""
        return self._locks.setdefault((transaction.payer, transaction.payee), asyncio.Lock())

    async def find(self, new: Transaction, acknowledged_id: str) -> pb.Payment | None:
        """Return the newest recent transaction of the same kind, amount and payee. Raises `RpcError`.

        Return None if ``new`` is a retry, or if the payer has been warned of it, as ``acknowledged_id`` says.
        """

        async def find_in_flight(state: GatewayState) -> tuple[bool, pb.Payment | None]:
            if await find_earlier(state, new.key):
                return True, None
            for record in state.coordinator.in_flight.values():
                if _summarize(record.transaction) == _summarize(new):
                    return False, await describe_payment(state.store, record, new.payer)
            return False, None

        is_retry, pending = await self._engine.query(find_in_flight)  # A call that timed out has freed the lock.
        if is_retry:
            return None
        found = pending or await self._find_committed(new)
        return found if found and found.payment_id != acknowledged_id else None

    async def _find_committed(self, new: Transaction) -> pb.Payment | None:
        payee = f"{new.payee}@{new.payee_bank}"
        # Without the other conditions, anybody could push the payment off the page with declined payments.
        where = pb.PaymentFilter(
            decided_from=timestamp_to_proto(clock.now_us() - _WINDOW_US),
            counterparty=payee,
            kinds=[pb.TRANSACTION_KIND_REFUND if new.kind is Kind.REFUND else pb.TRANSACTION_KIND_PAYMENT],
            outcome=pb.OUTCOME_COMMITTED,
        )
        query = pb.ListPaymentsRequest(filter=where, page_size=_CANDIDATES_MAX)
        for recent in (await list_payments(self._engine, query, new.payer)).payments:
            is_own = recent.payer_account.startswith(f"{new.payer}@")
            is_equal = (recent.payee_account, recent.amount_minor) == (payee, new.amount_minor)
            if is_own and is_equal and recent.refunded_minor < recent.amount_minor:
                return recent
        return None


def _summarize(transaction: Transaction) -> tuple[object, ...]:
    return transaction.kind, transaction.payer, transaction.payee, transaction.payee_bank, transaction.amount_minor
