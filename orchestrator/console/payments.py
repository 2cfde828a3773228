"""The Payments screen, and the page of one payment."""

import asyncio
from contextlib import suppress
from dataclasses import replace
from operator import attrgetter
from typing import Annotated, Any, Literal
from urllib.parse import urlencode

from fastapi import APIRouter, Depends, Query, Request, Response
from pydantic import BaseModel, BeforeValidator, Field

from interbank import NotFound, OutcomeUnknown, Unavailable
from interbank.connection import CALL_TIMEOUT_S
from interbank.names import fold_bank, fold_user, is_payment_id, is_user_name, payment_id_from_key, split_account
from interbank.v1 import operator_pb2, payment_pb2
from nodes.core.models import ORDERED_BY_PAYER, Kind, Outcome, Reason
from nodes.web.problems import invalid_request
from orchestrator.console.diagram import make_diagram
from orchestrator.console.pages import live, page, redirect, render
from orchestrator.console.sessions import AnyUser, OperatorOrAuditor, Session
from orchestrator.console.state import Console, CurrentConsole
from orchestrator.ops.admin_client import NO_RESPONSE
from orchestrator.ops.explain import Evidence, RecordsUnavailable, conclude, gather_evidence, make_timeline
from orchestrator.output.errors import CommandError

_PAGE_SIZE = 25
_KINDS, _OUTCOMES, _REASONS = (
    {each.value: each.name.lower() for each in kind} for kind in (Kind, Outcome, Reason)
)
_NAMES = {"kinds": _KINDS, "outcomes": _OUTCOMES, "reasons": _REASONS}
_Number = Annotated[int, BeforeValidator(lambda text: text or 0), Field(ge=0, lt=2**63)]

router = APIRouter(prefix="/payments")


# -- the list -------------------------------------------------------------------


class Search(BaseModel):
    """The query of the screen. ``q`` is a payment id, an idempotency key, a user, an account or a bank."""

    q: Annotated[str, BeforeValidator(str.strip)] = ""
    outcome: Literal["", "committed", "declined"] = ""
    kind: Annotated[str, Field(pattern=f"^({'|'.join(_KINDS.values())})?$")] = ""
    bank: Annotated[str, BeforeValidator(fold_bank)] = ""
    window: _Number = 0
    before: _Number = 0

    def query(self, **changes: object) -> str:
        """Return the query string of this search with some fields changed."""
        return urlencode({name: value for name, value in (self.model_dump() | changes).items() if value})


@router.get("")
async def list_payments(
    request: Request, console: CurrentConsole, _: OperatorOrAuditor, search: Annotated[Search, Query()]
) -> Response:
    """Show a page of decisions. An id leads to its own page, which also finds a payment that is undecided."""
    if is_payment_id(search.q.lower()):
        return redirect(f"/payments/{search.q.lower()}")
    try:
        return page(request, "payments.html.j2", error="", **await _search(console, search))
    except (Unavailable, OutcomeUnknown) as error:
        return page(request, "payments.html.j2", 503, error=error.message, search=search, **_NAMES)


@router.get("/live")
async def watch_payments(
    request: Request, console: CurrentConsole, _: OperatorOrAuditor, search: Annotated[Search, Query()]
) -> Response:
    """Keep the first page current."""

    async def fragment() -> str:
        return render(request, "payments_table.html.j2", **await _search(console, search))

    return live(request, fragment)


async def _search(console: Console, search: Search) -> dict[str, Any]:
    """Return the context of the table. A text that is both a name and a key finds the payments of both."""
    filters: dict[str, Any] = {
        "outcome": Outcome[search.outcome.upper()] if search.outcome else 0,
        "kind": Kind[search.kind.upper()] if search.kind else 0,
        "bank": search.bank,
        "window": search.window,
        "before": search.before,
        "page_size": _PAGE_SIZE,
    }
    user, bank = split_account(search.q) or (fold_user(search.q), "")
    if fold_bank(search.q) in console.config.banks:
        user, bank = "", fold_bank(search.q)
    conditions: list[dict[str, Any]] = []
    if not user or is_user_name(user):
        conditions.append({"user": user, "bank": bank or search.bank})
    with suppress(ValueError):
        conditions.append({"payment_id": payment_id_from_key(search.q)})
    with console.operator.connect() as gateway:
        requests = [operator_pb2.SearchPaymentsRequest(**filters | each) for each in conditions]
        pages = [await gateway.operator.SearchPayments(each, timeout=CALL_TIMEOUT_S) for each in requests]
    next_before = max((each.next_before for each in pages), default=0)
    found = {it.sequence: it for each in pages for it in each.payments}
    # A match by key is shown at once, and again in its place if that is on a later page.
    rows = [found[sequence] for sequence in sorted(found, reverse=True)]
    return {"search": search, "rows": rows, "next_before": next_before, **_NAMES}


# -- one payment ----------------------------------------------------------------


async def _valid_id(payment_id: str) -> str:
    if not is_payment_id(payment_id.lower()):
        raise invalid_request(("payment_id", "must be a UUID; the search box also takes an idempotency key"))
    return payment_id.lower()


PaymentId = Annotated[str, Depends(_valid_id)]


@router.get("/{payment_id}")
async def show_payment(
    request: Request, console: CurrentConsole, session: AnyUser, payment_id: PaymentId, of: str = ""
) -> Response:
    """Show the payment that ``of`` ordered under this id, by default the first."""
    return page(request, "payment.html.j2", **await _describe(console, session, payment_id, of))


@router.get("/{payment_id}/live")
async def watch_payment(
    request: Request, console: CurrentConsole, session: AnyUser, payment_id: PaymentId, of: str = ""
) -> Response:
    """Keep a payment's page current."""

    async def fragment() -> str:
        return render(request, "payment_details.html.j2", **await _describe(console, session, payment_id, of))

    return live(request, fragment, interval_s=2)


async def _describe(console: Console, session: Session, payment_id: str, of: str) -> dict[str, Any]:
    """Return the context of a payment's page, with only what the session may see. Raises `ClientError`."""
    own = await _get_own_payment(console, session, payment_id, of) if session.role == "customer" else None
    try:
        found = await asyncio.to_thread(gather_evidence, console.config, payment_id, with_client=False)
    except CommandError as error:
        if own or isinstance(error, RecordsUnavailable):
            raise Unavailable("the payment's records cannot be read at present" if own else str(error)) from error
        raise NotFound(str(error)) from error
    if own:
        found = _restrict(found, own)
    evidence = next((each for each in found if own or of in ("", each.initiator)), None)
    if evidence is None:
        raise Unavailable("the gateway does not respond") if own else NotFound(f"{of} has no payment {payment_id}")
    trace = evidence.trace
    return {
        "payment_id": payment_id,
        "evidence": evidence,
        "payment": trace and trace.payment,
        "settled_window": trace
        and Kind(trace.kind) is Kind.SETTLEMENT
        and int.from_bytes(trace.reference.payment_id[:8]),
        "others": [each.initiator for each in found if each is not evidence],
        "conclusion": conclude(evidence),
        "diagram": make_diagram(evidence),
        "timeline": [] if own else make_timeline(evidence),
        **_NAMES,
    }


async def _get_own_payment(console: Console, session: Session, payment_id: str, of: str) -> payment_pb2.Payment:
    """Let the gateway decide what the customer may see. It selects by payer, who does not order every kind."""

    async def get(payer: str) -> payment_pb2.Payment:
        request = payment_pb2.GetPaymentRequest(payment_id=payment_id, payer=payer)
        with console.gateway.connect() as gateway:
            call = gateway.payments.GetPayment(request, metadata=session.metadata, timeout=CALL_TIMEOUT_S)
            return (await call).payment

    try:
        return await get(of)
    except NotFound:
        if Kind((payment := await get("")).kind) in ORDERED_BY_PAYER:
            raise
        return payment


def _restrict(found: list[Evidence], own: payment_pb2.Payment) -> list[Evidence]:
    """Return only the evidence of ``own``, without operators' notes and without the details of errors."""
    identity = attrgetter("kind", "payer_account", "payee_account", "created_at")
    for evidence in found:
        if (trace := evidence.trace) and identity(trace.payment) == identity(own):
            if not own.memo:
                trace.payment.ClearField("memo")
            trace.actor, trace.window, trace.resolution = "", 0, trace.resolution and "by hand"
            return [replace(evidence, errors=dict.fromkeys(evidence.errors, NO_RESPONSE))]
    return []
