"""The Payments screen, on which operators and auditors search all payments and export the results."""

from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta
from typing import Annotated, Any, Literal
from urllib.parse import urlencode
from uuid import UUID
from zoneinfo import ZoneInfo

from fastapi import APIRouter, Query, Request, Response
from pydantic import BaseModel, BeforeValidator, Field

from interbank import InvalidArgument, OutcomeUnknown, Unavailable
from interbank.csv_writer import Amount, Dialect, Row
from interbank.deadlines import deadlines
from interbank.group_ids import first_leg_id, parse_group_id
from interbank.names import (
    fold_bank,
    fold_user,
    id_from_name,
    is_payment_id,
    is_user_name,
    parse_transaction_id,
    split_account,
)
from interbank.v1 import operator_pb2
from nodes.core.kinds import BALANCE_CHANGES
from nodes.core.models import Kind, Outcome
from nodes.core.short_references import parse_short_reference, short_reference
from nodes.http_server.statements import RowPages, download_csv
from nodes.presentation.explain import WITHOUT_PAYER, describe_request_state
from nodes.presentation.settlement import accounts_as_paid
from nodes.web.base.amounts import read_amount
from nodes.web.base.pages import live, page, redirect, render
from nodes.web.base.periods import read_months
from nodes.web.base.problems import FormError, localize
from nodes.web.base.sessions import CurrentSession, Session
from nodes.web.base.state import Console, CurrentConsole
from nodes.web.customers.wallet.account import Day
from nodes.web.customers.wallet.payment import KINDS, NAMES, OUTCOMES, REASONS
from nodes.web.staff.people import load_parties

_PAGE_SIZE = 25
_MONTHS_MAX = 36
_EXPORT_PAGE_SIZE = 500
_CSV_HEADER = "time payment_id initiator kind outcome reason payer payee amount currency end_to_end_id memo"
_CSV_HEADER += " transaction_id original_transaction_id request_id mandate_id request_state stated_amount"
_CSV_HEADER += " receipt_reference reversed_by"
_Number = Annotated[int, BeforeValidator(lambda text: text or 0), Field(ge=0, lt=2**63)]

router = APIRouter(prefix="/payments")


class Search(BaseModel):
    """The query. ``q`` is a receipt's reference, an ID, an idempotency key, a user, an account or a bank.

    The days ``first`` and ``last`` are inclusive, and in the cluster's time zone.
    """

    q: str = ""
    outcome: Literal["", "committed", "declined"] = ""
    kind: Annotated[str, Field(pattern=f"^({'|'.join(KINDS.values())})?$")] = ""
    bank: Annotated[str, BeforeValidator(fold_bank)] = ""
    window: _Number = 0
    first: Day = None
    last: Day = None
    amount: str = ""
    end_to_end_id: str = ""
    before: _Number = 0

    @property
    def reference(self) -> str:
        """The receipt's reference that ``q`` may stand for, or an empty string."""
        return parse_short_reference(self.q)

    def query(self, **changes: object) -> str:
        """Return the query string of this search with some fields changed."""
        return urlencode({name: value for name, value in (self.model_dump() | changes).items() if value})


@router.get("")
async def list_payments(
    request: Request, console: CurrentConsole, session: CurrentSession, search: Annotated[Search, Query()]
) -> Response:
    """Show a page of the decided transactions that match a search.

    A search for an ID redirects to that transaction's page, which also works for a payment that is still in
    flight.
    """
    if parse_transaction_id(search.q) or parse_group_id(search.q):
        return redirect(f"/payments/{search.q}")
    if is_payment_id(search.q.lower()):
        return redirect(f"/payments/{search.q.lower()}")
    months = {}
    try:
        months = await read_months(console, session, _MONTHS_MAX)
        found = await _search_with_names(console, session, search)
        return page(request, "payments.html.j2", error="", **found | {"months": months | found["months"]})
    except InvalidArgument as error:
        mistake = localize(error, dict.fromkeys(["user", "account", "short_reference"], "q"))
        return page(request, "payments.html.j2", 400, mistake=mistake, search=search, months=months, **NAMES)
    except (Unavailable, OutcomeUnknown) as error:
        return page(request, "payments.html.j2", 503, error=error.message, search=search, months={}, **NAMES)


@router.get("/live")
async def watch_payments(
    request: Request, console: CurrentConsole, session: CurrentSession, search: Annotated[Search, Query()]
) -> Response:
    """Stream updates to the first page of search results."""

    async def fragment() -> str:
        return render(request, "payments_table.html.j2", **await _search_with_names(console, session, search))

    return await live(request, fragment)


class Export(Search):
    """The query of a download."""

    dialect: Dialect = "standard"


@router.get("/export")
async def export_payments(
    console: CurrentConsole, session: CurrentSession, search: Annotated[Export, Query()]
) -> Response:
    """Download all search results as CSV, newest first."""

    async def pages() -> RowPages:
        zone = ZoneInfo(console.config.time_zone)
        while True:
            found = await _search(console, session, search, _EXPORT_PAGE_SIZE)
            search.before = found["next_before"]
            # An older match by key is left to the page on which it belongs.
            yield (_to_row(each, zone) for each in found["rows"] if each.sequence >= search.before)
            if not search.before:
                return

    return await download_csv("payments", _CSV_HEADER.split(), pages(), search.dialect)


def _to_row(found: operator_pb2.FoundPayment, zone: ZoneInfo) -> Row:
    """People sum the column ``amount``, so it contains only money that moved. ``stated_amount`` is always set."""
    it = found.payment
    state = KINDS[it.kind], OUTCOMES[it.outcome], REASONS[it.reason] if it.reason else ""
    has_moved = int(it.outcome) == Outcome.COMMITTED and int(it.kind) in BALANCE_CHANGES
    moved, stated = Amount(it.amount_minor if has_moved else 0, it.currency), Amount(it.amount_minor, it.currency)
    payer, payee = accounts_as_paid(it)
    if KINDS[it.kind] in WITHOUT_PAYER:
        payer = ""
    cells = it.decided_at.ToDatetime(zone), it.payment_id, found.initiator, *state, payer, payee, moved
    ids = it.transaction_id, it.original_transaction_id, it.request_id, it.mandate_id or it.original_mandate_id
    request_state = describe_request_state(found.payment_request) if found.HasField("payment_request") else ""
    # Without the prefix, a spreadsheet could read 001-002 as a date.
    receipt = f"Ref {short_reference(it.transaction_id)}" if has_moved else "", it.reversed_by
    return *cells, it.currency, it.end_to_end_id, it.memo or it.description, *ids, request_state, stated, *receipt


def _filters(console: Console, search: Search) -> dict[str, Any]:
    """Return the fields of `SearchPaymentsRequest` that do not depend on ``q``. Raises `FormError`."""

    def midnight_us(day: date) -> int:
        return int(datetime.combine(day, time(), ZoneInfo(console.config.time_zone)).timestamp()) * 1_000_000

    amount_minor = read_amount(search.amount, console.config.currency) if search.amount else 0
    if search.first and search.last and search.last < search.first:
        raise FormError("the last day must not be before the first day", "last")
    return {
        "outcome": Outcome[search.outcome.upper()] if search.outcome else 0,
        "kind": Kind[search.kind.upper()] if search.kind else 0,
        "bank": search.bank,
        "window": search.window,
        "decided_from_us": midnight_us(search.first) if search.first else 0,
        "decided_before_us": midnight_us(search.last + timedelta(days=1)) if search.last else 0,
        "amount_minor": amount_minor,
        "end_to_end_id": search.end_to_end_id,
        "before": search.before,
    }


async def _search_with_names(console: Console, session: Session, search: Search) -> dict[str, Any]:
    found = await _search(console, session, search)
    found["months"] = await read_months(console, session, 1, search.window) if search.window else {}
    return found | {"owners": await load_parties(console, session, found["rows"])}


async def _search(
    console: Console, session: Session, search: Search, page_size: int = _PAGE_SIZE
) -> dict[str, Any]:
    """Return the template context for the table of results.

    If the search text could be a user name, a reference or an idempotency key, the results include all matches.
    """
    filters: dict[str, Any] = _filters(console, search) | {"page_size": page_size}
    user, bank = split_account(search.q) or (fold_user(search.q), "")
    if fold_bank(search.q) in console.config.banks:
        user, bank = "", fold_bank(search.q)
    conditions: list[dict[str, Any]] = []
    if not user or is_user_name(user):
        conditions.append({"user": user, "bank": bank or search.bank})
    if search.reference:
        conditions.append({"short_reference": search.reference})
    with suppress(ValueError):
        conditions.append({"payment_id": (payment_id := id_from_name(search.q))})
        conditions.append({"payment_id": str(UUID(bytes=first_leg_id(UUID(payment_id).bytes)))})  # a group's key
    requests = [operator_pb2.SearchPaymentsRequest(**filters | each) for each in conditions]
    pages = [
        await session.call(console, it, deadlines.attempt_s if it.short_reference else None) for it in requests
    ]
    next_before, back_to_us = max(((each.next_before, each.searched_back_to_us) for each in pages), default=(0, 0))
    back_to = datetime.fromtimestamp(back_to_us // 1_000_000, UTC) if back_to_us else None
    found = {it.sequence: it for each in pages for it in each.payments}
    # A match by key is shown at once, and again in its place if that is on a later page.
    rows = [found[sequence] for sequence in sorted(found, reverse=True)]
    return {"search": search, "rows": rows, "next_before": next_before, "back_to": back_to, **NAMES}
