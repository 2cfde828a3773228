"""The operator's action of signing a reconciliation (`nodes.gateway.services.proposals.action`)."""

from functools import partial

from interbank.money import format_money
from interbank.names import is_user_name
from interbank.v1.reconciliation_pb2 import SignReconciliationRequest
from nodes.gateway.access import Access
from nodes.gateway.batch import GatewayState
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.fields import check_field
from nodes.gateway.services.proposals.action import Action, Description, Scope, warn
from nodes.gateway.services.proposals.premises import Premises
from nodes.gateway.services.reconciliation.books import Books, find_cut
from nodes.gateway.services.reconciliation.figures import Figures, add_up_figures, find_obstacles
from nodes.gateway.services.reconciliation.signatures import load_signature, name_window
from nodes.presentation.reconciliation import Report
from nodes.presentation.signatures import describe_signature, list_obstacles
from nodes.rpc.errors import FailedPrecondition


async def read_signable(request: SignReconciliationRequest, engine: PaymentEngine, currency: str) -> Figures:
    """Return the figures that a request signs, or the signed ones if it repeats a signature. Raises `RpcError`."""
    check_field("actor", is_user_name(request.actor), "must be a user name")
    check_field("bank", bool(request.bank), "must be the name of a bank")
    if signature := await engine.query(partial(load_signature, request.bank, request.window)):
        return check_repeat(request, Figures.FromString(signature.figures))
    if request.window in (0, await engine.query(_find_open_window)):
        raise FailedPrecondition("this period is still open, so it cannot be signed: wait until it has closed")
    check_field("fingerprint", bool(request.fingerprint), "must be that of the figures to sign")
    books = await Books.open(engine, await engine.query(partial(find_cut, request.bank, request.window)))
    figures = await add_up_figures(books, await books.read_unrecorded_balances({}), currency)
    figures.obstacles.extend(await find_obstacles(books, figures))
    missing = [
        obstacle.text
        for obstacle in list_obstacles(figures)
        if not (obstacle.may_remain and request.allow_unresolved)
    ]
    if missing:
        raise FailedPrecondition(f"window {request.window} cannot be signed. {' '.join(missing)}")
    if request.fingerprint != figures.fingerprint:
        raise FailedPrecondition(
            f"the figures of window {request.window} have changed since they were shown: check them again"
        )
    return figures


def check_repeat(request: SignReconciliationRequest, signed: Figures) -> Figures:
    """Return the ``signed`` figures if they are the ones that a request signs. Raises `FailedPrecondition`."""
    if request.fingerprint != signed.fingerprint:
        raise _already_signed(signed)
    return signed


def _already_signed(signed: Figures) -> FailedPrecondition:
    return FailedPrecondition(
        f"window {signed.window} is already signed, and stays as it is. {describe_signature(signed.signature)}"
    )


async def _find_open_window(state: GatewayState) -> int:
    return state.windows.current(state.coordinator.totals).number


async def _describe(request: SignReconciliationRequest, scope: Scope) -> Description:
    figures = await read_signable(request, scope.engine, scope.access.currency)
    if figures.HasField("signature"):
        raise _already_signed(figures)
    cut = await scope.engine.query(partial(find_cut, request.bank, request.window))
    report = Report(
        figures, await scope.engine.query(lambda state: name_window(state.store, cut.window, cut.time_zone))
    )
    details = [("Last day", figures.last_date)]
    for part in report.parts:
        for line in part.lines:
            if line.amount_minor:
                amount = format_money(line.amount_minor, figures.currency)
                details.append((part.section.capitalize(), f"{line.label}: {amount}"))
        details.append((part.total_label, format_money(part.total_minor, figures.currency)))
    details.append(("Result", f"{report.surplus_label}: {format_money(figures.surplus_minor, figures.currency)}"))
    if request.allow_unresolved:
        details.append(("Exception", "Unresolved transfers and gaps do not prevent this signature."))
    details.append(("Effect", "These figures never change again. This cannot be undone."))
    details += warn(report.verdict if report.is_shortfall else "")
    details += warn(*(obstacle.text for obstacle in list_obstacles(figures)))
    return Description(f"Sign the reconciliation of {figures.bank} for {report.period}", details)


async def _read_premises(request: SignReconciliationRequest, engine: PaymentEngine, access: Access) -> Premises:
    """Cancel the proposal once its request would be refused. The fingerprint makes any other premise needless."""
    await read_signable(request, engine, access.currency)
    return {}


SIGN_RECONCILIATION = Action(
    SignReconciliationRequest,
    lambda request: f"the reconciliation of {request.bank} for window {request.window}",
    _describe,
    subject_ids=lambda request: [f"window {request.window}"],
    premises=_read_premises,
)
