"""The pages on which an operator resolves the unmatched transfers of the Top-ups screen, singly or together.

A form for several entries contains only how they were chosen, and the digest of the list that its page showed. If
the same choice gives another list by the time of the confirmation, the operator sees the page again.
"""

from typing import Annotated, Literal, NamedTuple
from urllib.parse import urlencode

from fastapi import APIRouter, Form, Path, Query, Request, Response
from pydantic import BaseModel, Field

from interbank import InvalidArgument, NotFound
from interbank.deadlines import deadlines
from interbank.money import AMOUNT_MAX
from interbank.v1 import admin_pb2, payout_pb2
from interbank.v1 import bank_statement_pb2 as pb
from nodes.bank_statements.transfers import DISPOSITIONS
from nodes.core.closed_loop.bank_transfers import Disposition
from nodes.core.closed_loop.payouts import UNSETTLED
from nodes.core.closed_loop.transfer_resolutions import SEVERAL_MAX
from nodes.presentation.cautions import CHECK_LISTED_CREDITS, warn_of_dismissals
from nodes.web.base.amounts import read_amount
from nodes.web.base.forms import errors_in_form
from nodes.web.base.pages import load_page, page
from nodes.web.base.problems import FormError
from nodes.web.base.sessions import CurrentSession, Session, requires_role_for
from nodes.web.base.state import Console, CurrentConsole
from nodes.web.staff.money.top_ups import KINDS, WORDS, digest_of
from nodes.web.staff.people import load_owners

_CANDIDATES_MAX = 20
_PAGE_SIZE = 1000

_Id = Annotated[str, Path(pattern="^[0-9a-f]{1,32}$")]

router = APIRouter(prefix="/top-ups")


class _Choice(BaseModel):
    """The ticked entries of one page or else, from all pages, the entries of a ``kind`` up to an amount."""

    verb: Literal["credit", "dismiss"] = "dismiss"
    id: list[str] = Field(default=[], max_length=_PAGE_SIZE)
    kind: str = ""
    at_most: str = ""

    def as_pairs(self) -> list[tuple[str, str]]:
        """Return the fields that repeat the choice."""
        ids = [("id", transfer_id) for transfer_id in self.id]
        return [("verb", self.verb), ("kind", self.kind), ("at_most", self.at_most), *ids]


class _Confirmation(_Choice):
    shown: str = ""
    keep_payouts: bool = False
    reason: str = ""
    disposition: int = Field(default=0, ge=0, le=max(DISPOSITIONS))


class _Chosen(NamedTuple):
    """The entries of a choice that one request can resolve, largest first, and the others."""

    transfers: list[pb.BankTransfer]
    left_out: list[pb.BankTransfer]

    @property
    def digest(self) -> str:
        """A value that changes if the page would show something else."""
        return digest_of(pb.ListUnmatchedTransfersResponse(transfers=self.transfers))


async def _list_kind(console: Console, session: Session, choice: _Choice) -> list[pb.BankTransfer]:
    if choice.kind not in KINDS:
        raise InvalidArgument("choose the kind of entries again")
    at_most_minor = AMOUNT_MAX
    if choice.at_most:
        at_most_minor = read_amount(choice.at_most, console.config.currency, "at_most", may_be_zero=True)
    query, found = pb.ListUnmatchedTransfersRequest(page_size=_PAGE_SIZE), []
    async for listed in session.pages(console, query):
        for transfer in listed.transfers:
            if transfer.state in KINDS[choice.kind].states and transfer.entry.amount_minor <= at_most_minor:
                found.append(transfer)
    return found


async def _choose(console: Console, session: Session, choice: _Choice) -> _Chosen:
    found, chosen = list[pb.BankTransfer](), _Chosen([], [])
    if choice.kind:
        found = await _list_kind(console, session, choice)
    elif choice.id:
        query = pb.ListUnmatchedTransfersRequest(ids=choice.id)
        listed = await session.call(console, query)
        found = [*listed.transfers]
    # If there are too many, the debits must not be the ones left out, because they hold up the payouts.
    for transfer in sorted(found, key=lambda transfer: transfer.entry.is_credit):
        may_join = transfer.can_credit_with_others if choice.verb == "credit" else transfer.can_dismiss_with_others
        if may_join and len(chosen.transfers) < SEVERAL_MAX:
            chosen.transfers.append(transfer)
        else:
            chosen.left_out.append(transfer)
    chosen.transfers.sort(key=lambda transfer: -transfer.entry.amount_minor)
    return chosen


@router.get("/several", dependencies=[requires_role_for(pb.ListUnmatchedTransfersRequest)])
async def show_several(
    request: Request, console: CurrentConsole, session: CurrentSession, choice: Annotated[_Choice, Query()]
) -> Response:
    """Show the chosen entries, with the form that credits or dismisses all of them."""
    try:
        chosen, warnings = await _choose(console, session, choice), [CHECK_LISTED_CREDITS]
    except FormError as error:
        return page(request, "top_ups_choice.html.j2", 400, choice=choice, error=error, kinds=KINDS)
    if choice.verb == "dismiss":
        warnings = warn_of_dismissals((transfer.state, transfer.entry.is_credit) for transfer in chosen.transfers)
    context = {"choice": choice, "chosen": chosen, "warnings": warnings}
    context |= {"is_outdated": "changed" in request.query_params}
    return page(request, "top_ups_several.html.j2", 200, **context, **WORDS)


@router.post("/several", dependencies=[requires_role_for(pb.ResolveTransfersRequest)])
async def resolve_several(
    request: Request, console: CurrentConsole, session: CurrentSession, form: Annotated[_Confirmation, Form()]
) -> Response:
    """Credit or dismiss the entries that the page showed. It is safe to repeat."""
    with errors_in_form(request, "top_ups_answer.html.j2"):
        chosen = await _choose(console, session, form)
        if chosen.digest != form.shown:
            return load_page(f"/top-ups/several?{urlencode([*form.as_pairs(), ('changed', 'true')])}")
        disposition = pb.TransferDisposition.ValueType(form.disposition)
        order = pb.ResolveTransfersRequest(
            disposition=disposition, reason=form.reason, keep_payouts=form.keep_payouts
        )
        for transfer in chosen.transfers:
            order.transfers.add(id=transfer.id, account=transfer.entry.account if form.verb == "credit" else "")
        done = await session.call(console, order, deadlines.slow_call_s)
        if done.declined:
            context = {"declined": done.declined, "credited": len(order.transfers) - len(done.declined)}
            return page(request, "top_ups_declined.html.j2", 200, **context, **WORDS)
        return load_page("/top-ups")


async def _list_unsettled(
    console: Console, session: Session, transfer: pb.BankTransfer
) -> list[payout_pb2.Payout]:
    """Return the payouts that may hold the money of an open recall."""
    entry = transfer.entry
    if not (transfer.is_open and (entry.is_reversal or entry.may_be_recall) and entry.account) or entry.is_credit:
        return []
    states = map(payout_pb2.PayoutState.ValueType, UNSETTLED)
    query = payout_pb2.ListPayoutsRequest(user=entry.account.partition("@")[0], states=states)
    listed = await session.call(console, query)
    return [payout for payout in listed.payouts if payout.account == entry.account]


@router.get("/{transfer_id}")
async def show_transfer(
    request: Request,
    console: CurrentConsole,
    session: CurrentSession,
    transfer_id: _Id,
    q: str | None = None,
    account: str = "",
) -> Response:
    """Show a transfer with the members who match ``q``, or with the form that assigns it to ``account``."""
    query = pb.ListUnmatchedTransfersRequest(id=transfer_id)
    listed = await session.call(console, query)
    if not listed.transfers:
        raise NotFound("there is no such transfer")
    [transfer] = listed.transfers
    if q is None:
        q = transfer.entry.account.partition("@")[0] or transfer.entry.counterparty
    search, found = admin_pb2.ListUsersRequest(search=q, page_size=_CANDIDATES_MAX), admin_pb2.ListUsersResponse()
    if q and not account:
        try:
            found = await session.call(console, search)
        except InvalidArgument:  # A payer's name can be any text.
            found.Clear()
    owner = (await load_owners(console, session, [account])).get(account)
    context = {"transfer": transfer, "q": q, "found": found, "account": account, "owner": owner}
    context |= {"recalled": listed.recalled, "unsettled": await _list_unsettled(console, session, transfer)}
    return page(request, "top_ups_transfer.html.j2", 200, **context, **WORDS)


@router.post("/{transfer_id}", dependencies=[requires_role_for(pb.ResolveTransferRequest)])
async def resolve_transfer(  # noqa: PLR0913, PLR0917 - the fields of the form
    request: Request,
    console: CurrentConsole,
    session: CurrentSession,
    transfer_id: _Id,
    account: Annotated[str, Form()] = "",
    reason: Annotated[str, Form()] = "",
    despite_reversal: Annotated[bool, Form()] = False,
    disposition: Annotated[int, Form(ge=0, le=max(Disposition))] = 0,
    keep_payouts: Annotated[bool, Form()] = False,
    take_back_account: Annotated[str, Form()] = "",
    take_back: Annotated[str, Form()] = "",
) -> Response:
    """Credit a transfer to ``account``, or dismiss or mark it as ``disposition`` says. It is safe to repeat."""
    with errors_in_form(request, "top_ups_answer.html.j2"):
        order = pb.ResolveTransferRequest(
            id=transfer_id, account=account, reason=reason, despite_reversal=despite_reversal
        )
        order.disposition = pb.TransferDisposition.ValueType(disposition)
        order.keep_payouts = keep_payouts
        if take_back.strip():
            order.take_back_account = take_back_account.strip()
            order.take_back_minor = read_amount(take_back, console.config.currency, "take_back")
        await session.call(console, order, deadlines.slow_call_s)
        return load_page(f"/top-ups/{transfer_id}")
