"""The page of one payment. Customers see their own payments, and operators and auditors see all."""

import asyncio
from typing import Annotated, Any

from fastapi import APIRouter, Depends, Request, Response

from interbank import NotFound
from interbank.names import is_payment_id
from interbank.v1 import operator_pb2
from nodes.core.kinds import GATEWAY_ONLY, WITHOUT_POSTING
from nodes.core.models import Kind, Outcome, Reason
from nodes.http_server.problems import invalid_request
from orchestrator.ops.explain import Evidence, conclude, make_timeline, read_node_events
from orchestrator.ops.payments import WITHOUT_PAYER
from orchestrator.portal.diagram import make_diagram
from orchestrator.portal.pages import live, page, render
from orchestrator.portal.sessions import CurrentSession, Session
from orchestrator.portal.state import Console, CurrentConsole

KINDS, OUTCOMES, REASONS = ({each.value: each.name.lower() for each in kind} for kind in (Kind, Outcome, Reason))
NAMES = {"kinds": KINDS, "outcomes": OUTCOMES, "reasons": REASONS, "without_payer": WITHOUT_PAYER}
"""The context with which a template names the enum values of a payment."""

router = APIRouter(prefix="/payments")


async def _valid_id(payment_id: str) -> str:
    if not is_payment_id(payment_id.lower()):
        raise invalid_request(("payment_id", "must be a UUID; the search box also takes an idempotency key"))
    return payment_id.lower()


PaymentId = Annotated[str, Depends(_valid_id)]


@router.get("/{payment_id}")
async def show_payment(
    request: Request, console: CurrentConsole, session: CurrentSession, payment_id: PaymentId, of: str = ""
) -> Response:
    """Show the payment that ``of`` ordered under this id, by default the user's own or else the first."""
    return page(request, "payment.html.j2", **await _describe(console, session, payment_id, of))


@router.get("/{payment_id}/live")
async def watch_payment(
    request: Request, console: CurrentConsole, session: CurrentSession, payment_id: PaymentId, of: str = ""
) -> Response:
    """Keep a payment's page current."""

    async def fragment() -> str:
        return render(request, "payment_details.html.j2", **await _describe(console, session, payment_id, of))

    return await live(request, fragment, interval_s=2)


async def _describe(console: Console, session: Session, payment_id: str, of: str) -> dict[str, Any]:
    """Return the context of a payment's page, with only what the session may see. Raises `ClientError`."""
    request = operator_pb2.TracePaymentRequest(payment_id=payment_id)
    traces = (await session.call(console, lambda gateway: gateway.operator.TracePayment, request)).traces
    # A history does not say whether the payee or an operator ordered a void.
    matching = [each for each in traces if of in ("", each.initiator)] or [
        each for each in traces if Kind(each.kind) is Kind.VOID
    ]
    if not matching:
        raise NotFound(f"{of} has no payment {payment_id}")
    trace = min(matching, key=lambda each: (each.initiator != session.user, each.initiator))
    evidence = Evidence(
        trace=trace,
        initiator=trace.initiator,
        banks=[each for each in trace.banks if each.transactions],
        errors={each.bank: each.error for each in trace.banks if each.error},
        node_events=await asyncio.to_thread(read_node_events, console.config.folder.logs),
    )
    return {
        "payment_id": payment_id,
        "evidence": evidence,
        "payment": trace.payment,
        "has_banks": Kind(trace.kind) not in GATEWAY_ONLY,
        "has_posting": Kind(trace.kind) not in WITHOUT_POSTING,
        "settled_window": Kind(trace.kind) is Kind.SETTLEMENT and int.from_bytes(trace.reference.payment_id[:8]),
        "others": sorted({each.initiator for each in traces} - {trace.initiator}),
        "conclusion": conclude(evidence),
        "diagram": make_diagram(evidence),
        "timeline": [] if session.role == "customer" else make_timeline(evidence),
        **NAMES,
    }
