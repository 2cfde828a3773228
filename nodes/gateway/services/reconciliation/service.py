"""Serves reconciliation.proto."""

from base64 import urlsafe_b64encode
from collections.abc import Callable
from datetime import date
from functools import partial
from typing import Annotated

from msgspec import Meta, Struct, json
from msgspec.structs import replace

from interbank.names import is_user_name
from interbank.v1 import reconciliation_pb2 as pb
from interbank.v1 import reconciliation_pb2_grpc
from nodes.common.base64url import decode_base64url
from nodes.common.clock import clock
from nodes.core.closed_loop.reconciliation import Line
from nodes.core.closed_loop.signatures import Signature
from nodes.core.process_names import GATEWAY
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import PAGE_TOKEN_RULE, check_field
from nodes.gateway.logs.audit_log import PaymentAuditLog
from nodes.gateway.services.payments.submitter import actor_of
from nodes.gateway.services.proposals.action import current_approval, runs
from nodes.gateway.services.reconciliation import actions
from nodes.gateway.services.reconciliation.books import Books, Cut, find_cut, local_day
from nodes.gateway.services.reconciliation.figures import Figures, add_up_figures, amounts_of, find_obstacles
from nodes.gateway.services.reconciliation.items import Cursor, list_items
from nodes.gateway.services.reconciliation.signatures import load_signature, precedes_signature
from nodes.presentation.signatures import LATER_SIGNED
from nodes.rpc.context import Context, current_caller
from nodes.rpc.errors import FailedPrecondition, NotFound, Unavailable, invalid_fields
from nodes.storage.gateway_tables import SIGNATURE, save_rows


class _PageToken(Struct, array_like=True):
    """The cut of a list's first page, and the start of its next page."""

    until: Annotated[int, Meta(ge=0)]
    entry: Annotated[int, Meta(ge=0)]
    cursor: Cursor


class ReconciliationService(reconciliation_pb2_grpc.ReconciliationServiceServicer):
    """Implements reconciliation.proto for one term of leadership. ``on_signed`` is called after each signature."""

    def __init__(
        self,
        engine: PaymentEngine,
        audit: PaymentAuditLog,
        currency: str,
        on_signed: Callable[[], None] = lambda: None,
    ) -> None:
        self._engine = engine
        self._audit = audit
        self._currency = currency
        self._on_signed = on_signed
        self._known_minor: dict[str, int] = {}

    async def GetReconciliation(self, request: pb.GetReconciliationRequest, context: Context) -> Figures:
        """Return the lines of a bank's reconciliation."""
        bank = request.bank or (await self._engine.query(partial(find_cut, "", request.window))).bank
        if signed := await self._read_signed(bank, request.window):
            try:
                _, present = await self._add_up(bank, request.window, signed)
            except Unavailable, FailedPrecondition, NotFound:  # The bank is down, or has been retired.
                signed.is_comparison_unavailable = True
            else:
                if amounts_of(present) != amounts_of(signed):
                    signed.present.CopyFrom(present)
            return signed
        books, figures = await self._add_up(bank, request.window)
        if request.window:
            figures.obstacles.extend(await find_obstacles(books, figures))
        return figures

    async def _read_signed(self, bank: str, number: int) -> Figures | None:
        signature = await self._engine.query(partial(load_signature, bank, number))
        return Figures.FromString(signature.figures) if signature else None

    async def _add_up(self, bank: str, number: int, signed: Figures | None = None) -> tuple[Books, Figures]:
        cut = await self._engine.query(partial(find_cut, bank, number))
        books = await Books.open(self._engine, _as_signed(cut, signed))
        initial_minor = await books.read_unrecorded_balances(self._known_minor)
        return books, await add_up_figures(books, initial_minor, self._currency)

    @runs(actions.SIGN_RECONCILIATION)
    async def SignReconciliation(
        self, request: pb.SignReconciliationRequest, context: Context
    ) -> pb.SignReconciliationResponse:
        """Store the figures of a closed window, unless it is already signed."""
        caller, approval = current_caller(), current_approval.get()
        request.actor = actor_of(caller, request.actor)
        figures = await actions.read_signable(request, self._engine, self._currency)

        async def sign(state: GatewayState) -> pb.SignReconciliationResponse:
            if earlier := await load_signature(request.bank, request.window, state):
                signed = actions.check_repeat(request, Figures.FromString(earlier.figures))
                return pb.SignReconciliationResponse(reconciliation=signed, replayed=True)
            if await precedes_signature(request.bank, request.window, state):
                raise FailedPrecondition(f"window {request.window} cannot be signed. {LATER_SIGNED}")
            if state.coordinator.may_lack_records:  # The window may have been signed, with other figures.
                raise Unavailable("the gateway's records may be incomplete; see `cluster status`", retry_after_s=1)
            if GATEWAY in state.coordinator.wrong_clocks:  # The time decides whether a step back keeps it.
                raise Unavailable("the gateway's clock is not trusted; see `cluster status`", retry_after_s=1)
            now_us, window = clock.now_us(), state.windows.closed[request.window]
            figures.ClearField("obstacles")
            figures.signature.signed_by = request.actor
            figures.signature.accepted_by = approval.approver if approval else ""
            figures.signature.date = local_day(now_us, state.coordinator.time_zone).isoformat()
            signature = Signature(
                window.number,
                request.bank,
                window.closed_at_us,
                now_us,
                request.actor,
                figures.SerializeToString(),
            )
            await state.store.commit(save_rows({SIGNATURE: [signature]}))
            about = {"bank": request.bank, "window": window.number, "fingerprint": figures.fingerprint}
            self._audit.record(caller, "sign_reconciliation", actor=request.actor, **about)
            self._on_signed()
            return pb.SignReconciliationResponse(reconciliation=figures)

        return await self._engine.query(sign)

    async def ListReconciliationItems(
        self, request: pb.ListReconciliationItemsRequest, context: Context
    ) -> pb.ListReconciliationItemsResponse:
        """Return a page of the items of one line."""
        check_field("line", request.line in map(int, Line), "must be a line of the reconciliation")
        cut = await self._engine.query(partial(find_cut, request.bank, request.window))
        token = _parse_token(request.page_token, cut)
        cut = cut._replace(window=replace(cut.window, until=token.until), entry=token.entry)
        signed = await self._read_signed(cut.bank, request.window)
        books = await Books.open(self._engine, _as_signed(cut, signed))
        initial_minor = await books.read_unrecorded_balances(self._known_minor)
        items, cursor = await list_items(books, Line(request.line), initial_minor, token.cursor)
        if cursor is None and signed:
            present = await add_up_figures(books, initial_minor, self._currency)
            if change_minor := amounts_of(signed).get(request.line, 0) - amounts_of(present).get(request.line, 0):
                kind = pb.RECONCILIATION_ITEM_KIND_CHANGED_SINCE_SIGNED
                items.append(pb.ReconciliationItem(kind=kind, amount_minor=change_minor))
        following = urlsafe_b64encode(json.encode(replace(token, cursor=cursor))).decode() if cursor else ""
        return pb.ListReconciliationItemsResponse(items=items, next_page_token=following, currency=self._currency)


def _as_signed(cut: Cut, signed: Figures | None) -> Cut:
    """Return the cut with the last day that was signed, which a new time zone must not move."""
    return cut._replace(last_day=date.fromisoformat(signed.last_date)) if signed else cut


def _parse_token(text: str, cut: Cut) -> _PageToken:
    """Return the token of a later page, or else that of the first. The present moves on, but a list must not."""
    if not text:
        return _PageToken(cut.window.until, cut.entry, Cursor(cut.window.until))
    try:
        token = json.decode(decode_base64url(text), type=_PageToken)
    except ValueError:
        raise invalid_fields(("page_token", PAGE_TOKEN_RULE)) from None
    cursor = token.cursor
    is_in_range = 0 <= cursor.funding_until <= token.until <= cut.window.until and token.entry <= cut.entry
    is_text = all(part.isascii() and part.isprintable() for part in cursor.entries_before)
    is_name = not cursor.member or is_user_name(cursor.member)
    check_field("page_token", is_in_range and is_text and is_name, PAGE_TOKEN_RULE)
    return token
