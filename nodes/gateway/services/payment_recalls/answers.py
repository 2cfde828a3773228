"""The answers to a recall: the payee's bank accepts or refuses it, and an operator confirms or rejects that.

An answer is durable before its reversal starts. Every attempt at that reversal uses the first undecided payment ID
of the recall's series, so repeats, even in another term, commit at most one of them.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from weakref import WeakValueDictionary

from msgspec.structs import replace

from interbank.money import format_money
from nodes.common.clock import clock
from nodes.core.follow_ons import refund_of
from nodes.core.kinds import ACCOUNT_OPERATIONS
from nodes.core.models import BY_OPERATOR
from nodes.core.payment_recalls import WAITING, PaymentRecall, RecallState, without_answer
from nodes.gateway.batch import GatewayState, ReadState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import check_field, parse_reason
from nodes.gateway.logs.audit_log import PaymentAuditLog
from nodes.gateway.services.payments.committed import find_committed
from nodes.gateway.services.payments.lookup import find_earlier
from nodes.gateway.services.payments.submitter import Submitter
from nodes.gateway.services.recall_cases.cases import (
    ALL_BANKS,
    Case,
    find_case,
    load_unstored,
    payment_key,
    require_writable,
)
from nodes.rpc.context import current_caller
from nodes.rpc.errors import RETRY_AFTER_S, FailedPrecondition, PermissionDenied, Unavailable
from nodes.storage.gateway_tables import save_rows
from nodes.storage.recall_tables import PAYMENT_RECALL
from nodes.storage.search import terms

_OBSTACLES = {
    RecallState.OPEN: "{payee_bank} has not accepted this recall",
    RecallState.ACCEPTED: "{payee_bank} has already accepted this recall for {amount}",
    RecallState.RETURNED: "this recall has already returned {amount}",
    RecallState.REFUSED: "{payee_bank} has already refused this recall",
    RecallState.REJECTED: "an operator has rejected the acceptance of this recall",
    RecallState.EXPIRED: "this recall has expired: {payer_bank} can recall the payment again",
    RecallState.REFUNDED: "the payment has already been refunded in full",
}

_locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
"""Keeps other answers to a recall out of the moment between storing an answer and starting its reversal."""


class Answers:
    """Records the answers. Each method returns the recall's new state, can be repeated, and raises `RpcError`."""

    def __init__(self, engine: PaymentEngine, audit: PaymentAuditLog, submitter: Submitter) -> None:
        self._engine = engine
        self._audit = audit
        self._submitter = submitter

    async def accept(self, bank: str, recall_id: str, amount_minor: int | None) -> Case:
        """Accept a recall as the payee's bank. Without an amount, all that it asks for is returned."""
        check_field("amount_minor", amount_minor is None or amount_minor > 0, "must be above zero")
        case = await self._find_to_answer(bank, recall_id)
        requested_minor = case.recall.requested_minor
        amount_minor = amount_minor or requested_minor or None
        needs_operator = case.recall.state not in WAITING or await self._needs_operator(case.recall)

        def answer(case: Case, sequence: int) -> PaymentRecall:
            if _repeats_acceptance(case, amount_minor):
                if case.recall.lacks_acceptance:
                    return replace(case.recall, answered_at_us=clock.now_us(), accepted_minor=amount_minor or 0)
                return case.recall
            if not _may_answer(case):
                raise _obstacle(case)
            if (requester := case.recall.payer_bank) in self._engine.coordinator.retired:
                raise FailedPrecondition(
                    f"{requester} has left the cluster, so no money can be returned to it: refuse the recall"
                )
            if 0 < requested_minor < (amount_minor or 0):
                raise FailedPrecondition(
                    f"{requester} asks for only {format_money(requested_minor, case.recall.currency)}"
                )
            check_refundable(case, amount_minor or case.refundable_minor)
            return replace(
                without_answer(case.recall),
                state=RecallState.ACCEPTED,
                answered_at_us=clock.now_us(),
                answered_after=sequence,
                accepted_minor=amount_minor or 0,
                needs_operator=needs_operator,
            )

        async with _locks.setdefault(recall_id, asyncio.Lock()):
            case = await self._change(recall_id, answer, "accept_recall", amount_minor=amount_minor)
            return case if case.recall.needs_operator else await self._reverse(case)

    async def refuse(self, bank: str, recall_id: str, reason: str) -> Case:
        """Refuse a recall as the payee's bank."""
        parse_reason(reason)
        await self._find_to_answer(bank, recall_id)

        def answer(case: Case, _: int) -> PaymentRecall:
            if case.recall.state is RecallState.REFUSED:
                return case.recall
            if not _may_answer(case):
                raise _obstacle(case)
            unanswered = without_answer(case.recall)
            return replace(unanswered, state=RecallState.REFUSED, answered_at_us=clock.now_us(), refusal=reason)

        async with _locks.setdefault(recall_id, asyncio.Lock()):
            return await self._change(recall_id, answer, "refuse_recall", reason=reason)

    async def confirm(self, recall_id: str, amount_minor: int, actor: str, reason: str) -> Case:
        """Run the reversal of an accepted recall as the operator ``actor``, who has seen ``amount_minor``."""

        def answer(case: Case, _: int) -> PaymentRecall:
            if case.recall.state is RecallState.RETURNED:
                return case.recall
            check_confirmable(case, amount_minor)
            return replace(case.recall, operator=actor, operator_at_us=clock.now_us())

        async with _locks.setdefault(recall_id, asyncio.Lock()):
            case = await self._change(recall_id, answer, "confirm_recall", actor=actor, reason=reason)
            return await self._reverse(case)

    async def reject(self, recall_id: str, actor: str, reason: str) -> Case:
        """End an accepted recall as the operator ``actor``, without returning any money."""

        def answer(case: Case, _: int) -> PaymentRecall:
            if case.recall.state is RecallState.REJECTED:
                return case.recall
            if case.recall.state is not RecallState.ACCEPTED:
                raise _obstacle(case)
            rejected = replace(case.recall, state=RecallState.REJECTED, refusal=reason)
            return replace(rejected, operator=actor, operator_at_us=clock.now_us())

        async with _locks.setdefault(recall_id, asyncio.Lock()):
            return await self._change(recall_id, answer, "reject_recall", actor=actor, reason=reason)

    async def _find_to_answer(self, bank: str, recall_id: str) -> Case:
        case = await self._engine.query(partial(find_case, recall_id, bank))
        if bank != case.recall.payee_bank:
            raise PermissionDenied(
                f"{bank} has requested this recall, so only {case.recall.payee_bank} can answer"
            )
        return case

    async def _needs_operator(self, recall: PaymentRecall) -> bool:
        """Return whether the payee's money is on the built-in ledger, over which a bank's key has no power.

        The node's own word does not suffice, because whoever has the key can run a node. A bank with its own
        ledger declines every opening and deposit, so one that has committed proves that the ledger is built in.
        """
        bank = recall.payee_bank

        async def has_built_in_accounts(state: ReadState) -> bool:
            sequences = range(state.last_sequence, 0, -1)
            async for _ in find_committed(state.store, terms.by_bank(bank), ACCOUNT_OPERATIONS, sequences):
                return True
            return False

        if await self._engine.read(has_built_in_accounts):
            return True
        try:
            return not (await self._engine.banks.connections[bank].get_balances(recall.payee)).has_own_ledger
        except KeyError, ConnectionError:  # A bank has no connection until it has registered.
            raise Unavailable(f"{bank} is unavailable", retry_after_s=RETRY_AFTER_S) from None

    async def _change(
        self, recall_id: str, answer: Callable[[Case, int], PaymentRecall], action: str, **logged: object
    ) -> Case:
        """Store what ``answer`` makes of a recall and the newest sequence number, unless that changes nothing."""
        caller = current_caller()

        async def change(state: GatewayState) -> Case:
            require_writable(state)
            case = await find_case(recall_id, ALL_BANKS, state)
            if await find_earlier(state, (case.next_payment_id, BY_OPERATOR)):  # Its caller has gone.
                raise Unavailable("the reversal of this recall is in flight", retry_after_s=RETRY_AFTER_S)
            changed = answer(case, state.last_sequence)
            if changed.state is RecallState.ACCEPTED:
                await require_no_lost_return(case.recall, state)
            if changed == case.recall:
                return case
            self._audit.record(caller, action, recall=recall_id, payment=changed.transaction_id, **logged)
            await state.store.commit(save_rows({PAYMENT_RECALL: [changed]}))
            return await find_case(recall_id, ALL_BANKS, state)

        return await self._engine.query(change)

    async def _reverse(self, case: Case) -> Case:
        """Make one attempt at the reversal of a recall, if it is accepted."""
        recall, key = case.recall, payment_key(case.recall)
        if recall.state is not RecallState.ACCEPTED:
            return case
        paid = (await self._engine.query(lambda state: state.store.load_decisions([key])))[key]
        # Both customers read the memo, so it has neither the reason nor a bank's text.
        refund = refund_of(paid.transaction, case.next_payment_id, recall.accepted_minor or None, recall.id)
        await self._submitter.submit(replace(refund, other_initiator=BY_OPERATOR, actor=recall.payee_bank))

        async def store_outcome(state: GatewayState) -> Case:
            decided = await find_case(recall.id, ALL_BANKS, state)
            if decided.recall != recall:
                await state.store.commit(save_rows({PAYMENT_RECALL: [decided.recall]}))
            return decided

        return await self._engine.query(store_outcome)


async def require_no_lost_return(recall: PaymentRecall, state: ReadState) -> None:
    """Raise `FailedPrecondition` if accepting a recall may repeat one that a recovery has lost."""
    for lost in await load_unstored(state.store, recall, clock.now_us()):
        if lost.recall.state is RecallState.RETURNED:
            raise FailedPrecondition(
                f"{format_money(lost.amount_minor, recall.currency)} of this payment has already returned for"
                " another recall, which a recovery has lost: refuse or reject this one. If"
                f" {recall.payer_bank} then repeats its recall, it finds that money"
            )


def check_confirmable(case: Case, amount_minor: int) -> None:
    """Raise `FailedPrecondition` unless confirming the recall would return ``amount_minor``."""
    if case.recall.state is not RecallState.ACCEPTED:
        raise _obstacle(case)
    if amount_minor != case.amount_minor:
        amount = format_money(case.amount_minor, case.recall.currency)
        raise FailedPrecondition(f"this recall would now return {amount}: look at it again before you confirm it")
    check_refundable(case, amount_minor)


def check_refundable(case: Case, amount_minor: int) -> None:
    """Raise `FailedPrecondition` if less than ``amount_minor`` of the recalled payment is left."""
    if amount_minor > case.refundable_minor:
        rest = format_money(case.refundable_minor, case.recall.currency)
        raise FailedPrecondition(f"only {rest} of the payment is left to refund")


def _may_answer(case: Case) -> bool:
    """Return whether the payee's bank may answer. It may replace only an acceptance that could not be paid."""
    if case.recall.state is RecallState.ACCEPTED:
        return case.reversal is not None or case.amount_minor > case.refundable_minor
    return case.recall.state is RecallState.OPEN


def _repeats_acceptance(case: Case, amount_minor: int | None) -> bool:
    if case.recall.state not in (RecallState.ACCEPTED, RecallState.RETURNED):
        return False
    return amount_minor == case.amount_minor if amount_minor else not case.recall.accepted_minor


def _obstacle(case: Case) -> FailedPrecondition:
    recall = case.recall
    amount = format_money(case.amount_minor, recall.currency)
    text = _OBSTACLES[recall.state].format(
        payer_bank=recall.payer_bank, payee_bank=recall.payee_bank, amount=amount
    )
    return FailedPrecondition(text)
