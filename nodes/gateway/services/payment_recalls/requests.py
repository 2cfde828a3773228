"""The request with which the payer's bank recalls a payment. It moves no money, and reserves none."""

from msgspec.structs import replace

from interbank.money import format_money
from interbank.names import TRANSACTION_ID_RULE, parse_transaction_id
from interbank.sanitize import validate_memo
from interbank.v1.member_bank_pb2 import RecallPaymentRequest
from nodes.common.clock import clock
from nodes.core.kinds import REFUNDABLE
from nodes.core.models import Decision, IdempotencyKey
from nodes.core.payment_recalls import (
    AGE_MAX_MONTHS,
    OPEN_PER_BANK_MAX,
    PER_PAYMENT_MAX,
    WAITING,
    PaymentRecall,
    RecallReason,
    recallable_until_us,
)
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import KEY_RULE, check_field, is_key, parse_field
from nodes.gateway.logs.audit_log import PaymentAuditLog
from nodes.gateway.services.recall_cases.cases import Case, load_cases, load_unstored, require_writable
from nodes.rpc.context import current_caller
from nodes.rpc.errors import FailedPrecondition, NotFound, invalid_fields
from nodes.storage.gateway_tables import save_rows
from nodes.storage.interface import GatewayStore
from nodes.storage.recall_tables import PAYMENT_RECALL, RecallFilter


async def request_recall(
    engine: PaymentEngine, audit: PaymentAuditLog, bank: str, request: RecallPaymentRequest
) -> Case:
    """Record a recall by ``bank``, or return the recall that the request repeats. Raises `RpcError`."""
    key, caller = parse_transaction_id(request.transaction_id), current_caller()
    if key is None:
        raise invalid_fields(("transaction_id", TRANSACTION_ID_RULE))
    is_reason = int(request.reason) in list(RecallReason)
    check_field("reason", is_reason, "must be a value of the enum PaymentRecallReason")
    check_field(
        "amount_minor", request.amount_minor > 0 or not request.HasField("amount_minor"), "must be above zero"
    )
    parse_field("note", request.note, validate_memo)
    check_field("idempotency_key", is_key(request.idempotency_key), KEY_RULE)

    async def record(state: GatewayState) -> Case:
        require_writable(state)
        store, now_us = state.store, clock.now_us()
        paid = await _find_payment(store, key, bank, request.transaction_id)
        wanted = RecallFilter(transaction_id=request.transaction_id)
        stored = await store.tables.recalls.read_page(wanted, None, PER_PAYMENT_MAX)
        earlier = await load_cases(store, stored, now_us)
        if repeated := _find_repeated(earlier, request):
            return repeated
        await _check_recallable(state, paid, request.amount_minor, len(earlier), now_us)
        await _make_room(store, bank, now_us)
        draft = _new_recall(paid, request, now_us)
        recall = replace(draft, id=(await load_unstored(store, draft, now_us))[0].recall.id)
        audit.record(caller, "recall_payment", recall=recall.id, payment=recall.transaction_id, note=recall.note)
        # The earlier recalls are stored as ended, so that nothing that happens from now on can change them.
        await store.commit(save_rows({PAYMENT_RECALL: [*(case.recall for case in earlier), recall]}))
        [case] = await load_cases(store, [recall], now_us)
        return case

    return await engine.query(record)


async def _find_payment(store: GatewayStore, key: IdempotencyKey, bank: str, transaction_id: str) -> Decision:
    """Return a payment from ``bank`` to another bank. A transaction between other banks is treated as missing."""
    paid = (await store.load_decisions([key])).get(key)
    if paid is None or not paid.is_committed or bank not in paid.transaction.banks:
        message = f"{bank} has no committed transaction {transaction_id}"
        raise NotFound(message, [("transaction_id", message)])
    payment = paid.transaction
    if payment.kind not in REFUNDABLE:
        raise FailedPrecondition("only a payment, a capture or a charge can be recalled")
    if payment.payer_bank == payment.payee_bank:
        raise FailedPrecondition(f"both accounts are at {bank}: ask the payee for a refund, or the operator")
    if payment.payer_bank != bank:
        raise FailedPrecondition(f"only the payer's bank, {payment.payer_bank}, can recall this payment")
    return paid


def _find_repeated(earlier: list[Case], request: RecallPaymentRequest) -> Case | None:
    """Return the recall that a request repeats. Raises `FailedPrecondition` if another one is in the way."""
    for case in earlier:
        recall = case.recall
        has_same_key = bool(request.idempotency_key) and request.idempotency_key == recall.request_key
        if not (has_same_key or recall.state in WAITING or (recall.lacks_acceptance and case.refundable_minor)):
            continue
        if (recall.reason, recall.note, recall.requested_minor) == (
            RecallReason(request.reason),
            request.note,
            request.amount_minor,
        ):
            return case
        if recall.lacks_acceptance and not has_same_key:
            amount = format_money(case.amount_minor, recall.currency)
            raise FailedPrecondition(
                f"the recall {recall.id} has already returned {amount} of this payment, and a recovery has lost"
                f" its acceptance: to recall more, first ask {recall.payee_bank} to accept it again, which moves"
                " no money"
            )
        obstacle = "has the same idempotency key" if has_same_key else "is still waiting"
        raise FailedPrecondition(
            f"the recall {recall.id} of this payment {obstacle}, with another reason, note or amount"
        )
    return None


async def _check_recallable(
    state: GatewayState, paid: Decision, amount_minor: int, earlier_count: int, now_us: int
) -> None:
    payment = paid.transaction
    refunded = (await state.store.load_follow_ons([payment.key])).get(payment.key)
    if (rest_minor := payment.amount_minor - (refunded.amount_minor if refunded else 0)) <= 0:
        raise FailedPrecondition("the payment has already been refunded in full")
    if amount_minor > rest_minor:
        raise FailedPrecondition(
            f"only {format_money(rest_minor, payment.currency)} of the payment is left to refund"
        )
    if now_us >= recallable_until_us(paid.decided_at_us):
        raise FailedPrecondition(f"only a payment that is less than {AGE_MAX_MONTHS} months old can be recalled")
    if payment.payee_bank in state.coordinator.retired:
        raise FailedPrecondition(f"{payment.payee_bank} has left the cluster, so it cannot answer a recall")
    if earlier_count >= PER_PAYMENT_MAX:
        raise FailedPrecondition(f"the payment has been recalled {PER_PAYMENT_MAX} times, which is the limit")


async def _make_room(store: GatewayStore, bank: str, now_us: int) -> None:
    """Raise `FailedPrecondition` if the bank is at its limit. Recalls that have ended no longer count."""
    if await store.tables.recalls.count_unended(bank) < OPEN_PER_BANK_MAX:
        return
    cases = await load_cases(store, await store.tables.recalls.read_unended(bank), now_us)
    ended = [case.recall for case in cases if case.recall.state not in WAITING]
    if len(cases) - len(ended) >= OPEN_PER_BANK_MAX:
        raise FailedPrecondition(
            f"{bank} has {OPEN_PER_BANK_MAX:,} recalls waiting, which is the limit:"
            " wait until some are answered or expire"
        )
    await store.commit(save_rows({PAYMENT_RECALL: ended}))


def _new_recall(paid: Decision, request: RecallPaymentRequest, now_us: int) -> PaymentRecall:
    payment = paid.transaction
    return PaymentRecall(
        id="",
        transaction_id=request.transaction_id,
        payer=payment.payer,
        payer_bank=payment.payer_bank,
        payee=payment.payee,
        payee_bank=payment.payee_bank,
        paid_minor=payment.amount_minor,
        currency=payment.currency,
        reason=RecallReason(request.reason),
        note=request.note,
        requested_at_us=now_us,
        request_key=request.idempotency_key,
        requested_minor=request.amount_minor,
    )
