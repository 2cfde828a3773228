"""The page that lists what stops a bank's payouts, with the forms that resolve debits and confirm the rest."""

from typing import Annotated

from fastapi import APIRouter, Form, Query, Request, Response
from pydantic import BaseModel

from interbank import FailedPrecondition, InvalidArgument
from interbank.deadlines import deadlines
from interbank.v1 import payout_pb2 as pb
from nodes.presentation import payout_evidence as evidence_words
from nodes.presentation import payouts as words
from nodes.web.base.amounts import read_amount
from nodes.web.base.forms import errors_in_form
from nodes.web.base.pages import load_page, page
from nodes.web.base.problems import FormError
from nodes.web.base.sessions import CurrentSession, requires_role_for
from nodes.web.base.state import CurrentConsole
from nodes.web.staff.money.payouts import read_evidence
from nodes.web.staff.money.top_ups import WORDS, digest_of

_Bank = Annotated[str, Query(pattern="^[A-Za-z0-9_-]*$")]

router = APIRouter(prefix="/payouts/evidence")


class _Form(BaseModel):
    entry: list[str] = []
    all_entries: bool = False
    withdrawals: str = ""
    payout: list[str] = []
    all_in_doubt: bool = False
    all_charged: bool = False
    shown: str = ""
    """The digest of the evidence that the page showed, to which the fields for "all" refer."""
    loss: str = ""
    reason: str = ""


@router.get("")
async def show_evidence(
    request: Request, console: CurrentConsole, session: CurrentSession, bank: _Bank = ""
) -> Response:
    """Show the entries that stop the payouts, and what the first run after a recovery must confirm."""
    bank = bank or next(iter(console.config.banks), "")
    found = await read_evidence(console, session, bank)
    context = {"bank": bank, "found": found, "shown": digest_of(found), "words": words}
    return page(request, "payouts_evidence.html.j2", 200, evidence_words=evidence_words, **context, **WORDS)


@router.post("", dependencies=[requires_role_for(pb.ResolveDebitsRequest)])
async def resolve_debits(
    request: Request,
    console: CurrentConsole,
    session: CurrentSession,
    form: Annotated[_Form, Form()],
    bank: _Bank = "",
) -> Response:
    """Record whom the ticked debits have paid, and close them. It is safe to repeat."""
    with errors_in_form(request, "payouts_answer.html.j2"):
        order = _to_request(form, console.config.currency)
        if form.all_entries or form.all_in_doubt or form.all_charged:
            found = await read_evidence(console, session, bank)
            if digest_of(found) != form.shown:
                raise FailedPrecondition("the entries or the payouts have changed: reload this page")
            if form.all_entries:
                order.entry_ids[:] = evidence_words.list_resolvable_ids(found)
            if form.all_in_doubt:
                order.payout_ids.extend(payout.id for payout in evidence_words.list_rescued(found))
            if form.all_charged:
                order.payout_ids.extend(payout.id for payout in evidence_words.list_charged(found))
        if not order.entry_ids:
            raise InvalidArgument("tick at least one entry")
        await session.call(console, order, deadlines.slow_call_s)
        return load_page("/payouts")


@router.post("/account", dependencies=[requires_role_for(pb.ConfirmAccountRequest)])
async def confirm_account(  # noqa: PLR0913, PLR0917 - the fields of the form
    request: Request,
    console: CurrentConsole,
    session: CurrentSession,
    day: Annotated[str, Form()] = "",
    balance: Annotated[str, Form()] = "",
    is_checked: Annotated[bool, Form()] = False,
    bank: _Bank = "",
) -> Response:
    """Record the closing balance that an operator has typed or, without statements, that she has checked."""
    with errors_in_form(request, "payouts_answer.html.j2"):
        order, text = pb.ConfirmAccountRequest(bank=bank, date=day), balance.strip()
        if not is_checked:
            is_overdrawn = text.startswith(("-", "\N{MINUS SIGN}"))
            minor = read_amount(text[is_overdrawn:], console.config.currency, "balance", may_be_zero=True)
            order.closing_balance_minor = -minor if is_overdrawn else minor
        await session.call(console, order)
        return load_page("/payouts")


@router.post("/correction", dependencies=[requires_role_for(pb.ConfirmCorrectionRequest)])
async def confirm_correction(
    request: Request,
    console: CurrentConsole,
    session: CurrentSession,
    correction: Annotated[str, Form()] = "",
    reason: Annotated[str, Form()] = "",
) -> Response:
    """Confirm that a correction hides no recall and no payout, or propose to. It is safe to repeat."""
    with errors_in_form(request, "payouts_answer.html.j2"):
        await session.call(console, pb.ConfirmCorrectionRequest(id=correction, reason=reason))
        return load_page("/payouts")


def _to_request(form: _Form, currency: str) -> pb.ResolveDebitsRequest:
    lines = [line for line in form.withdrawals.splitlines() if line.strip()]
    try:
        parts = [evidence_words.parse_part(line, currency) for line in lines]
    except ValueError as error:
        raise FormError(str(error), "withdrawals") from None
    loss_minor = read_amount(form.loss, currency, "loss", may_be_zero=True) if form.loss else 0
    return pb.ResolveDebitsRequest(
        entry_ids=form.entry, withdrawals=parts, payout_ids=form.payout, loss_minor=loss_minor, reason=form.reason
    )
