"""The page of one payment. Customers see their own payments, and operators and auditors see all."""

from collections.abc import Sequence
from typing import Annotated, Any

from fastapi import APIRouter, Depends, Request, Response

from interbank import NotFound
from interbank.group_ids import parse_group_id
from interbank.names import TRANSACTION_ID_RULE, is_payment_id, parse_transaction_id
from interbank.v1 import admin_pb2, checkout_pb2, operator_pb2, payment_pb2, payment_recall_pb2
from nodes.core.kinds import GATEWAY_ONLY, REFUNDABLE, WITHOUT_POSTING
from nodes.core.models import Kind, Outcome, Reason
from nodes.http_server.problems import invalid_request
from nodes.presentation.diagram import make_diagram
from nodes.presentation.explain import WITHOUT_PAYER, Evidence, conclude, list_bank_errors, make_timeline
from nodes.web.base.pages import live, page, render
from nodes.web.base.periods import read_months
from nodes.web.base.sessions import CurrentSession, Session
from nodes.web.base.state import Console, CurrentConsole

KINDS, OUTCOMES, REASONS = ({each.value: each.name.lower() for each in kind} for kind in (Kind, Outcome, Reason))
NAMES = {"kinds": KINDS, "outcomes": OUTCOMES, "reasons": REASONS, "without_payer": WITHOUT_PAYER}
"""The template context that maps a payment's enum values to their names."""

router = APIRouter(prefix="/payments")


async def _valid_id(name: str) -> str:
    """Return a transaction id, the id of a group, or a bare payment id."""
    if parse_transaction_id(name) or parse_group_id(name):
        return name
    if not is_payment_id(name.lower()):
        raise invalid_request(("id", f"{TRANSACTION_ID_RULE}; the search box also accepts an idempotency key"))
    return name.lower()


_Name = Annotated[str, Depends(_valid_id)]


@router.get("/{name}")
async def show_payment(
    request: Request, console: CurrentConsole, session: CurrentSession, found: _Name
) -> Response:
    """Show a transaction. If several transactions share the given payment ID, list them instead."""
    traces = await _trace(console, session, found)
    if len(traces) > 1:
        return page(request, "payment_candidates.html.j2", 400, name=found, traces=traces)
    return page(request, "payment.html.j2", **await _describe(console, session, traces[0]))


@router.get("/{name}/live")
async def watch_payment(request: Request, console: CurrentConsole, session: CurrentSession, name: str) -> Response:
    """Stream updates to the page of the transaction whose transaction ID is ``name``."""
    if not parse_transaction_id(name):
        raise invalid_request(("id", TRANSACTION_ID_RULE))

    async def fragment() -> str:
        [trace] = await _trace(console, session, name)
        return render(request, "payment_details.html.j2", **await _describe(console, session, trace))

    return await live(request, fragment, interval_s=2)


def reversible_minor(payment: payment_pb2.Payment) -> int:
    """Return how much of a transaction an operator can still reverse, in minor units."""
    is_paid = payment.outcome == payment_pb2.OUTCOME_COMMITTED and Kind(payment.kind) in REFUNDABLE
    return payment.amount_minor - payment.refunded_minor if is_paid else 0


async def _trace(console: Console, session: Session, name: str) -> Sequence[operator_pb2.PaymentTrace]:
    """Return the transactions with an id that the session may see, of which there is at least one."""
    request = operator_pb2.TracePaymentRequest(payment_id=name)
    return (await session.call(console, request)).traces


async def _describe(console: Console, session: Session, trace: operator_pb2.PaymentTrace) -> dict[str, Any]:
    """Return the context of a payment's page."""
    evidence = Evidence(
        trace=trace,
        initiator=trace.initiator,
        banks=[each for each in trace.banks if each.transactions],
        errors=list_bank_errors(trace),
        node_events=await console.list_node_events(),
    )
    has_window = trace.window and session.role != "customer"
    return {
        "months": await read_months(console, session, 1, trace.window) if has_window else {},
        "order": await _read_own_request(console, session, trace.payment.request_transaction_id),
        "till_name": trace.till_name,
        "merchant_name": trace.merchant_name,
        "other_name": trace.merchant_name or trace.person_name,
        "party_names": {} if session.role == "customer" else await _name_parties(console, session, trace.payment),
        "evidence": evidence,
        "payment": trace.payment,
        "may_reverse": session.role == "operator" and reversible_minor(trace.payment) > 0,
        "recalls": await _list_recalls(console, session, trace.payment),
        "has_banks": Kind(trace.kind) not in GATEWAY_ONLY,
        "has_posting": Kind(trace.kind) not in WITHOUT_POSTING,
        "settled_window": Kind(trace.kind) is Kind.SETTLEMENT and int.from_bytes(trace.reference.payment_id[:8]),
        "conclusion": conclude(evidence),
        "diagram": make_diagram(evidence),
        "timeline": [] if session.role == "customer" else make_timeline(evidence),
        **NAMES,
    }


async def _list_recalls(
    console: Console, session: Session, payment: payment_pb2.Payment
) -> Sequence[payment_recall_pb2.PaymentRecall]:
    """Return the recalls of a payment between two banks. They are for staff, and never for its payer or payee."""
    banks = {account.partition("@")[2] for account in (payment.payer_account, payment.payee_account)}
    if session.role == "customer" or len(banks) == 1 or Kind(payment.kind) not in REFUNDABLE:
        return []
    query = payment_recall_pb2.ListPaymentRecallsRequest(transaction_id=payment.transaction_id)
    return (await session.call(console, query)).recalls


async def _name_parties(console: Console, session: Session, payment: payment_pb2.Payment) -> dict[str, str]:
    """Map the payer's and the payee's account to the owner's merchant name or display name, for staff."""
    names = {}
    for account in {payment.payer_account, payment.payee_account}:
        if owner := account.partition("@")[0]:  # A bank's own account has none.
            query = admin_pb2.ListUsersRequest(prefix=owner, page_size=1)
            listed = await session.call(console, query)
            if listed.users and (user := listed.users[0]).name == owner:
                names[account] = user.merchant.name or user.display_name
    return names


async def _read_own_request(
    console: Console, session: Session, transaction_id: str
) -> checkout_pb2.PaymentRequest | None:
    """Return a payment's request, which has the order's key and metadata, if the user is its merchant."""
    key = parse_transaction_id(transaction_id)
    if key is None or key[1] != session.user or session.role != "customer":
        return None
    query = checkout_pb2.GetPaymentRequestRequest(request_id=transaction_id)
    try:
        found = await session.call(console, query)
    except NotFound:  # A recovery can lose a request and keep its payment.
        return None
    return found.payment_request
