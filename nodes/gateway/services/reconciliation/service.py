"""Serves reconciliation.proto."""

from base64 import urlsafe_b64decode, urlsafe_b64encode
from functools import partial
from typing import Annotated

from msgspec import Meta, Struct, json
from msgspec.structs import replace

from interbank.names import is_user_name
from interbank.v1 import reconciliation_pb2 as pb
from interbank.v1 import reconciliation_pb2_grpc
from nodes.core.closed_loop.reconciliation import Line
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import PAGE_TOKEN_RULE, check_field
from nodes.gateway.services.reconciliation.books import Books, Cut, find_cut
from nodes.gateway.services.reconciliation.items import Cursor, list_items
from nodes.rpc.context import Context
from nodes.rpc.errors import FailedPrecondition, invalid_fields

_INT64_MAX = 2**63 - 1


class _PageToken(Struct, array_like=True):
    """The cut of a list's first page, and the start of its next page."""

    until: Annotated[int, Meta(ge=0)]
    entry: Annotated[int, Meta(ge=0)]
    cursor: Cursor


class ReconciliationService(reconciliation_pb2_grpc.ReconciliationServiceServicer):
    """Implements reconciliation.proto for one term of leadership."""

    def __init__(self, engine: PaymentEngine, currency: str) -> None:
        self._engine = engine
        self._currency = currency
        self._known_minor: dict[str, int] = {}

    async def GetReconciliation(
        self, request: pb.GetReconciliationRequest, context: Context
    ) -> pb.GetReconciliationResponse:
        """Return the lines of a bank's reconciliation."""
        cut = await self._engine.query(partial(find_cut, request.bank, request.window))
        books = await Books.open(self._engine, cut)
        initial_minor = await books.read_unrecorded_balances(self._known_minor)
        found = await books.add_up(initial_minor, await books.read_merchants(initial_minor))
        sections, account = found.sections(), books.real.account
        if max(map(abs, (*found.lines.values(), *sections, sections.surplus_minor))) > _INT64_MAX:
            raise FailedPrecondition(
                "the sums are too large: look for an absurd amount in the imported statements"
            )
        return pb.GetReconciliationResponse(
            bank=cut.bank,
            banks=cut.banks,
            iban=account.iban if account else cut.iban,
            currency=self._currency,
            window=request.window,
            last_date=cut.last_day.isoformat(),
            first_date=account.first_date if account else "",
            imported_through=account.imported_through if account else "",
            lines=[
                pb.GetReconciliationResponse.Line(code=pb.ReconciliationLine.ValueType(line), amount_minor=amount)
                for line, amount in found.lines.items()
            ],
            owed_minor=sections.owed_minor,
            held_minor=sections.held_minor,
            surplus_minor=sections.surplus_minor,
            explained_minor=sections.explained_minor,
        )

    async def ListReconciliationItems(
        self, request: pb.ListReconciliationItemsRequest, context: Context
    ) -> pb.ListReconciliationItemsResponse:
        """Return a page of the items of one line."""
        check_field("line", request.line in map(int, Line), "must be a line of the reconciliation")
        cut = await self._engine.query(partial(find_cut, request.bank, request.window))
        token = _parse_token(request.page_token, cut)
        cut = cut._replace(window=replace(cut.window, until=token.until), entry=token.entry)
        books = await Books.open(self._engine, cut)
        initial_minor = await books.read_unrecorded_balances(self._known_minor)
        items, cursor = await list_items(books, Line(request.line), initial_minor, token.cursor)
        following = urlsafe_b64encode(json.encode(replace(token, cursor=cursor))).decode() if cursor else ""
        return pb.ListReconciliationItemsResponse(items=items, next_page_token=following, currency=self._currency)


def _parse_token(text: str, cut: Cut) -> _PageToken:
    """Return the token of a later page, or else that of the first. The present moves on, but a list must not."""
    if not text:
        return _PageToken(cut.window.until, cut.entry, Cursor(cut.window.until))
    try:
        token = json.decode(urlsafe_b64decode(text), type=_PageToken)
    except ValueError:
        raise invalid_fields(("page_token", PAGE_TOKEN_RULE)) from None
    cursor = token.cursor
    is_in_range = 0 <= cursor.funding_until <= token.until <= cut.window.until and token.entry <= cut.entry
    is_text = all(part.isascii() and part.isprintable() for part in cursor.entries_before)
    is_name = not cursor.member or is_user_name(cursor.member)
    check_field("page_token", is_in_range and is_text and is_name, PAGE_TOKEN_RULE)
    return token
