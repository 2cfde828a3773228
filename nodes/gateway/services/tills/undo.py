"""Decides from the gateway's records whether a sale can be undone, and builds the refund that undoes it."""

from hashlib import sha256
from uuid import UUID

from msgspec.structs import replace

from nodes.common.clock import clock
from nodes.core.follow_ons import refund_of
from nodes.core.models import PAYMENT_ID_BYTES, Decision, IdempotencyKey, Kind, Transaction
from nodes.core.payment_requests import UNDO_S, is_last_sale
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.services.payments.views import find_endings
from nodes.rpc.errors import FailedPrecondition
from nodes.storage.search import terms
from nodes.storage.search.reader import search

ATTEMPTS_MAX = 20
_STEP_ROWS = 200


def undo_id(payment: IdempotencyKey, attempt: int) -> bytes:
    """Return the payment ID of an attempt to undo a payment. A declined ID stays declined, so each has its own."""
    payment_id, payer = payment
    digest = sha256(f"undo {attempt} {payer} ".encode() + payment_id).digest()
    return UUID(bytes=digest[:PAYMENT_ID_BYTES], version=4).bytes


async def find_undo(engine: PaymentEngine, request: IdempotencyKey, till_id: str) -> tuple[Transaction, bool]:
    """Return the refund that undoes a request's payment, and whether it is already committed or in flight.

    ``till_id`` is empty if the merchant asks. Raises `FailedPrecondition` if the sale cannot be undone.
    """
    searched_to = 0

    # The last step sees the newest decision and every payment in flight, so no newer sale escapes it.
    async def step(state: GatewayState) -> tuple[Transaction, bool] | None:
        nonlocal searched_to
        paid = (await find_endings(state.store, [request])).get(request)
        if paid is None or paid.transaction.kind is not Kind.PAYMENT:
            raise _not_undoable("it has not been paid")
        refund, is_retry = await _choose_refund(state, paid.transaction)
        if is_retry:
            return refund, True
        # If the payment lies in the future, the clock has stepped back, and the payment's age is unknown.
        if not 0 <= clock.now_us() - paid.decided_at_us < UNDO_S * 1_000_000:
            raise _not_undoable(f"it was not paid within the last {UNDO_S} seconds")
        if await state.store.load_follow_ons([paid.transaction.key]):
            raise _not_undoable("all or a part of it has already been refunded")
        if not till_id:
            return refund, False
        owner, later = refund.payer, range(max(searched_to, paid.sequence) + 1, state.last_sequence + 1)
        query = terms.user_query(
            owner, terms.by_payee(owner), lambda it: it.kind is Kind.PAYMENT and it.is_committed
        )
        found, rest = await search(state.store, query, later, _STEP_ROWS)
        newer = [decision.transaction for decision in found]
        newer += [pending.transaction for pending in state.coordinator.in_flight.values()]
        if not is_last_sale(paid.transaction, till_id, newer):
            raise _not_undoable("it is not known to be this till's last sale")
        searched_to = rest.start - 1
        return None if rest else (replace(refund, till_id=till_id), False)

    while (undo := await engine.query(step)) is None:
        pass
    return undo


async def _choose_refund(state: GatewayState, payment: Transaction) -> tuple[Transaction, bool]:
    """Return the undo that is committed or in flight, and True. Otherwise return a new one, and False.

    The refund names its amount, so the coordinator declines it if any other refund commits first.
    """
    attempts = [refund_of(payment, undo_id(payment.key, n), payment.amount_minor) for n in range(ATTEMPTS_MAX)]
    decided, unused = await state.store.load_decisions([attempt.key for attempt in attempts]), []
    for attempt in attempts:
        record = state.coordinator.in_flight.get(attempt.key) or decided.get(attempt.key)
        if record is None:
            unused.append(attempt)
        elif not isinstance(record, Decision) or record.is_committed:
            # The merchant can use any of these keys for another transaction.
            used = record.transaction
            if (used.kind, used.reference, used.amount_minor) == (Kind.REFUND, payment.key, payment.amount_minor):
                return used, True
    if not unused:
        raise _not_undoable(f"{ATTEMPTS_MAX} attempts have failed")
    return unused[0], False


def _not_undoable(why: str) -> FailedPrecondition:
    message = f"this sale cannot be undone, because {why}: the stall's owner can refund what is left of it"
    return FailedPrecondition(message, reason="NOT_UNDOABLE")
