"""Reads recalls together with what the decisions say about them, and shows them to a bank or to the operator."""

import re
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from interbank.file_registration import file_payment_id
from interbank.names import TRANSACTION_ID_RULE, format_transaction_id, parse_transaction_id
from interbank.v1 import payment_recall_pb2 as pb
from nodes.common.clock import clock
from nodes.core.models import Decision, IdempotencyKey, Kind, Reason
from nodes.core.payment_recalls import (
    ANSWER_US,
    PER_PAYMENT_MAX,
    WAITING,
    PaymentRecall,
    RecallState,
    conclude,
    is_recall_id,
    recall_id_of,
)
from nodes.core.process_names import GATEWAY
from nodes.gateway.batch import GatewayState, ReadState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import PAGE_TOKEN_RULE, check_field
from nodes.gateway.services.payments.attempts import Series, load_series
from nodes.gateway.services.payments.lookup import not_found
from nodes.presentation.declines import explain_declined_reversal
from nodes.rpc.errors import RETRY_AFTER_S, Unavailable
from nodes.storage.interface import GatewayStore
from nodes.storage.recall_tables import RecallFilter
from nodes.wire.codec import timestamp_to_proto

ALL_BANKS = ""
"""Stands for the operator where a function takes the name of the calling bank."""

_PAGE_SIZE = 200
_PAGE_TOKEN = re.compile(r"([0-9]{1,18})\.(rcl_[0-9a-f]+)")
_REASONS_FOR_PAYEES_BANK = frozenset(
    {
        Reason.INSUFFICIENT_FUNDS,
        Reason.PAYER_ACCOUNT_NOT_FOUND,
        Reason.ACCOUNT_FROZEN,
        Reason.ACCOUNT_CLOSED,
        Reason.DECLINED_BY_BANK,
        Reason.BANK_LIMIT_EXCEEDED,
        Reason.BANK_UNAVAILABLE,
        Reason.EXCEEDS_REFUNDABLE,
    }
)
"""Any other reason for declining a reversal may tell of the other bank's account, or of its ceiling."""


class Case(NamedTuple):
    """A recall in its present state."""

    recall: PaymentRecall
    refundable_minor: int
    reversal: Decision | None
    """The recall's committed reversal, or else the last decline since its acceptance."""
    next_payment_id: bytes
    """The payment ID for the next attempt at the reversal. A decline is final for its ID."""

    @property
    def amount_minor(self) -> int:
        """What the recall has returned, or would return if its acceptance ran now."""
        if self.reversal and self.reversal.is_committed:
            return self.reversal.transaction.amount_minor
        if self.recall.state is RecallState.ACCEPTED:
            return self.recall.accepted_minor or self.refundable_minor
        return 0


def payment_key(recall: PaymentRecall) -> IdempotencyKey:
    """Return the idempotency key of the recalled payment."""
    key = parse_transaction_id(recall.transaction_id)
    assert key is not None
    return key


async def load_cases(store: GatewayStore, recalls: Sequence[PaymentRecall], now_us: int) -> list[Case]:
    """Return the present state of up to about a thousand distinct recalls, in their order."""
    refunds = await store.load_follow_ons({payment_key(recall) for recall in recalls})
    series = [Series(file_payment_id("@recall", recall.id, 0)) for recall in recalls]
    await load_series(store, series)
    cases = []
    for recall, attempts in zip(recalls, series, strict=True):
        refunded = refunds.get(payment_key(recall))
        refundable_minor = recall.paid_minor - (refunded.amount_minor if refunded else 0)
        reversal = _find_reversal(recall, attempts)
        present = conclude(recall, reversal, refundable_minor, now_us)
        cases.append(Case(present, refundable_minor, reversal, attempts.next_id()))
    return cases


async def load_unstored(store: GatewayStore, like: PaymentRecall, now_us: int) -> list[Case]:
    """Return the case that a copy of ``like`` would be under each unused ID of its payment's recalls.

    If one is returned, a recovery has lost its recall, and has rescued its reversal. Those come first.
    """
    wanted = RecallFilter(transaction_id=like.transaction_id)
    stored = {recall.id for recall in await store.tables.recalls.read_page(wanted, None, PER_PAYMENT_MAX)}
    ids = (recall_id_of(like.transaction_id, number) for number in range(PER_PAYMENT_MAX))
    cases = await load_cases(store, [replace(like, id=it) for it in ids if it not in stored], now_us)
    return sorted(cases, key=lambda case: case.recall.state is not RecallState.RETURNED)


def _find_reversal(recall: PaymentRecall, attempts: Series) -> Decision | None:
    # The operator's certificate may use any payment ID, for example for a freeze.
    reversals = [
        decision
        for decision in attempts.decisions.values()
        if decision.transaction.kind is Kind.REFUND
        and decision.transaction.reference == payment_key(recall)
        and (decision.is_committed or decision.sequence > recall.answered_after)
    ]
    return max(reversals, key=lambda decision: (decision.is_committed, decision.sequence), default=None)


def check_recall_id(text: str) -> None:
    """Raise `InvalidArgument` unless the field ``recall_id`` has the form of a recall's ID."""
    check_field("recall_id", is_recall_id(text), "must be the ID of a recall, which begins with rcl_")


async def find_case(recall_id: str, bank: str, state: ReadState) -> Case:
    """Return a recall that ``bank`` may see. Raises `RpcError`, in the same way for other banks' recalls."""
    check_recall_id(recall_id)
    recall = await state.store.tables.recalls.load(recall_id)
    if recall is None or bank not in (ALL_BANKS, recall.payer_bank, recall.payee_bank):
        raise not_found(state, "recall_id", f"{f'{bank} has' if bank else 'there is'} no recall {recall_id}")
    [case] = await load_cases(state.store, [recall], clock.now_us())
    return case


def require_writable(state: GatewayState) -> None:
    """Raise `Unavailable` if the state of a recall cannot be known, because of the records or the clock."""
    if state.may_lack_records:
        raise Unavailable("the gateway's records may be incomplete", retry_after_s=RETRY_AFTER_S)
    if GATEWAY in state.coordinator.wrong_clocks:
        raise Unavailable("the clock of the gateway is not trusted", retry_after_s=RETRY_AFTER_S)


async def list_recalls(
    engine: PaymentEngine, bank: str, query: pb.ListPaymentRecallsRequest
) -> pb.ListPaymentRecallsResponse:
    """Return a page of the recalls that ``bank`` may see. Raises `RpcError`."""
    is_valid = not query.transaction_id or parse_transaction_id(query.transaction_id) is not None
    check_field("transaction_id", is_valid, TRANSACTION_ID_RULE)
    token = _PAGE_TOKEN.fullmatch(query.page_token)
    check_field("page_token", bool(token) or not query.page_token, PAGE_TOKEN_RULE)
    before, now_us = (int(token[1]), token[2]) if token else None, clock.now_us()
    wanted = RecallFilter(bank, query.transaction_id, now_us - ANSWER_US if query.waiting_only else None)

    async def read(state: ReadState) -> list[Case]:
        recalls = await state.store.tables.recalls.read_page(wanted, before, _PAGE_SIZE)
        return await load_cases(state.store, recalls, now_us)

    if query.recall_id:
        cases = [await engine.read(partial(find_case, query.recall_id, bank))]
    else:
        cases = await engine.read(read)
    page = pb.ListPaymentRecallsResponse()
    for case in cases:
        is_selected = query.transaction_id in ("", case.recall.transaction_id)
        if is_selected and (case.recall.state in WAITING or not query.waiting_only):
            page.recalls.append(recall_to_proto(case, bank))
    if len(cases) == _PAGE_SIZE:
        page.next_page_token = f"{cases[-1].recall.requested_at_us}.{cases[-1].recall.id}"
    return page


def recall_to_proto(case: Case, bank: str) -> pb.PaymentRecall:
    """Encode a recall as it is shown to ``bank``."""
    recall, reversal = case.recall, case.reversal
    message = pb.PaymentRecall(
        id=recall.id,
        state=pb.PaymentRecallState.ValueType(recall.state),
        transaction_id=recall.transaction_id,
        payer_account=f"{recall.payer}@{recall.payer_bank}",
        payee_account=f"{recall.payee}@{recall.payee_bank}",
        paid_minor=recall.paid_minor,
        refundable_minor=case.refundable_minor,
        currency=recall.currency,
        reason=pb.PaymentRecallReason.ValueType(recall.reason),
        note=recall.note,
        requested_at=timestamp_to_proto(recall.requested_at_us),
        expires_at=timestamp_to_proto(recall.expires_at_us),
        answered_at=timestamp_to_proto(recall.answered_at_us) if recall.answered_at_us else None,
        amount_minor=case.amount_minor,
        requested_minor=recall.requested_minor,
        needs_operator=recall.needs_operator,
        refusal=recall.refusal,
        operator=recall.operator if recall.state in (RecallState.RETURNED, RecallState.REJECTED) else "",
    )
    if reversal and reversal.is_committed:
        message.reversal_transaction_id = format_transaction_id(*reversal.transaction.key)
    elif reversal and recall.state in WAITING and bank != recall.payer_bank:  # It tells of the payee's account.
        if bank == ALL_BANKS or reversal.reason in _REASONS_FOR_PAYEES_BANK:
            message.decline = explain_declined_reversal(
                reversal.reason, message.payee_account, message.payer_account
            )
        else:
            message.decline = "one of the two banks did not agree to it, for a reason that the operator can see"
    return message
