"""The service that shows the cashiers' drawers, and with which the office records their cash."""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from functools import partial

from msgspec.structs import replace

from interbank.v1 import cash_pb2 as pb
from interbank.v1 import cash_pb2_grpc
from nodes.common.clock import clock
from nodes.core.closed_loop.cash_marks import CashMark
from nodes.core.models import BY_OPERATOR, Decision, Transaction
from nodes.core.roles import Role
from nodes.core.users.registry import Fingerprint
from nodes.gateway.access import Access
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import parse_name
from nodes.gateway.logs.audit_log import PaymentAuditLog
from nodes.gateway.services.bulk_funding.funder import Funder
from nodes.gateway.services.cash import actions, drawers, hand_ins, rescued
from nodes.gateway.services.payments.codec import payment_to_proto
from nodes.gateway.services.payments.submitter import Submitter, actor_of
from nodes.gateway.services.proposals.action import after_first_commit, is_admitted_as_repeat, runs
from nodes.rpc.context import Caller, Context, current_caller
from nodes.storage.gateway_tables import CASH_MARK, save_rows


class CashService(cash_pb2_grpc.CashServiceServicer):
    """Implements the CashService of cash.proto. ``note_change`` is called when a mark changes the books."""

    def __init__(
        self,
        engine: PaymentEngine,
        audit: PaymentAuditLog,
        access: Access,
        submitter: Submitter,
        note_change: Callable[[], None] = lambda: None,
    ) -> None:
        self._audit = audit
        self._note_change = note_change
        self._engine = engine
        self._access = access
        self._submitter = submitter
        self._funder = Funder(engine, submitter, access.currency)
        self._resizing_lock = asyncio.Lock()
        self._hand_in_lock = asyncio.Lock()

    async def ListDrawers(self, request: pb.ListDrawersRequest, context: Context) -> pb.ListDrawersResponse:
        """Return the drawers that the caller may see."""
        if (principal := current_caller().principal) and principal.role == Role.CUSTOMER:
            return await drawers.list_drawers(self._engine, principal.user)
        return await drawers.list_drawers(self._engine, request.user and parse_name(request.user))

    @runs(actions.HAND_IN_CASH)
    async def HandInCash(self, request: pb.HandInCashRequest, context: Context) -> pb.HandInCashResponse:
        """Restore a float by the amount that the office has counted, and then write off any difference."""
        actor, response = actor_of(current_caller(), request.actor), pb.HandInCashResponse()
        async with self._hand_in_lock:  # The next hand-in must not write off the same difference.
            hand_in = await hand_ins.load_hand_in(self._engine, request)
            if not hand_in.is_complete:
                await hand_ins.check_hand_in(self._engine, request, hand_in)
            if request.amount_minor:
                cash = await self._order(hand_in, hand_in.cash, actor)
                response.payment.CopyFrom(payment_to_proto(cash, BY_OPERATOR))
            if request.write_off_minor and not hand_in.cash.is_left:
                with after_first_commit() if request.amount_minor else nullcontext():
                    write_off = await self._order(hand_in, hand_in.write_off, actor)
                response.write_off.CopyFrom(payment_to_proto(write_off, BY_OPERATOR))
        return response

    async def _order(self, hand_in: hand_ins.HandIn, part: hand_ins.Part, actor: str) -> Decision:
        decision = await self._funder.order_in_series(part.kind, part.row, part.series, actor)
        hand_ins.require_same_amounts(hand_in)
        return decision

    @runs(actions.RESIZE_FLOAT)
    async def ResizeFloat(self, request: pb.ResizeFloatRequest, context: Context) -> pb.ResizeFloatResponse:
        """Move the difference first, because the bank may decline it, and then store the size."""
        caller = current_caller()
        request.actor = actor_of(caller, request.actor)
        order = drawers.parse_resizing(request, self._access.currency)
        self._access.registry.require_open()
        async with self._resizing_lock:  # Two changes must not start from the same size.
            if not await self._engine.query(lambda state: state.store.load_decisions([order.key])):
                await drawers.check_resizing(self._engine, request)
            decision = (await self._submitter.submit(order)).decision
            if decision.is_committed:
                with after_first_commit():
                    await self._engine.query(partial(self._store_size, caller, request, order))
        return pb.ResizeFloatResponse(payment=payment_to_proto(decision, BY_OPERATOR))

    async def _store_size(
        self, caller: Caller, request: pb.ResizeFloatRequest, order: Transaction, state: GatewayState
    ) -> None:
        name, _ = drawers.parse_account(request.account)
        old = (await state.store.registry.load_users([name])).get(name)
        if old and old.merchant and old.merchant.is_cashier and not await actions.is_size_stored(order, state):
            merchant = replace(old.merchant, float_minor=request.float_minor)
            new = replace(old, merchant=merchant, fingerprint=Fingerprint(order.payment_id.hex(), ""))
            await self._access.registry.commit_users(state, caller, (order.actor, order.memo), [(old, new)], {})

    async def ListRescued(self, request: pb.ListRescuedRequest, context: Context) -> pb.ListRescuedResponse:
        """Return a page of the deposits and withdrawals that may have lost their mark as cash."""
        return await rescued.list_rescued(self._engine, request.page_token)

    @runs(actions.MARK_CASH)
    async def MarkCash(self, request: pb.MarkCashRequest, context: Context) -> pb.MarkCashResponse:
        """Set or remove the marks of rescued transactions, in one commit."""
        caller = current_caller()
        request.actor = actor_of(caller, request.actor)
        decisions = await rescued.load_chosen(self._engine, request)
        if not is_admitted_as_repeat.get():
            await self._engine.query(partial(self._store_marks, caller, request, decisions))
        return pb.MarkCashResponse(transactions=await rescued.describe(self._engine, decisions))

    async def _store_marks(
        self, caller: Caller, request: pb.MarkCashRequest, decisions: Sequence[Decision], state: GatewayState
    ) -> None:
        changed = [it for it in decisions if await rescued.is_paid_in_cash(state.store, it) != request.is_cash]
        if not changed:
            return
        marks = [CashMark(it.sequence, request.is_cash, request.actor, clock.now_us()) for it in changed]
        await state.store.commit(save_rows({CASH_MARK: marks}))
        about = {"is_cash": request.is_cash, "actor": request.actor, "reason": request.reason}
        self._audit.record(caller, "mark_cash", transactions=[*request.transaction_ids], **about)
        self._note_change()
