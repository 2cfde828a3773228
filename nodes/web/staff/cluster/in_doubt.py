"""The In doubt screen, where an operator retries or resolves transactions that are waiting for a decision.

A transaction is in doubt at a bank that has prepared it but has not learned the gateway's decision.

It is safe to submit a form again. The gateway accepts a repeat of a heuristic decision that it has already
recorded, and a retry only fetches decisions that already exist.
"""

import shlex
from datetime import UTC, datetime
from typing import Annotated, Literal, NamedTuple
from urllib.parse import urlencode

from fastapi import APIRouter, Form, Query, Request, Response
from pydantic import BaseModel, Field

from interbank import InvalidArgument, NotFound, Unavailable
from interbank.deadlines import deadlines
from interbank.names import format_transaction_id
from interbank.v1 import bank_pb2
from interbank.v1 import operator_pb2 as pb
from nodes.core.ledger import counterparty_bank
from nodes.core.models import Kind
from nodes.core.validation import ValidationError, format_payment_id, parse_payment_id
from nodes.web.base.forms import errors_in_form
from nodes.web.base.pages import page, receipt
from nodes.web.base.sessions import CurrentSession, Session, requires_role_for
from nodes.web.base.state import Console, CurrentConsole

router = APIRouter(prefix="/in-doubt")


class _Row(NamedTuple):
    """An in-doubt attempt at one bank."""

    listed: pb.InDoubtTransaction
    payment_id: str
    kind: str
    since: datetime
    debit: str
    credit: str

    @property
    def title(self) -> str:
        """A heading that states the kind of transaction and its two parties."""
        if self.kind in ("mandate", "termination"):
            subject = "Mandate" if self.kind == "mandate" else "Termination of the mandate"
            return f"{subject} of {self.debit} for {self.credit}"
        return f"{self.kind.capitalize()} from {self.debit} to {self.credit}"

    @property
    def url(self) -> str:
        """The path of the attempt's page in the console."""
        key = self.listed.hold.key
        return f"/in-doubt/{self.listed.bank}/{self.payment_id}?{urlencode({'of': key.payer, 'epoch': key.epoch})}"


def _to_row(listed: pb.InDoubtTransaction) -> _Row:
    def describe(account: str) -> str:
        # A bank knows only its own customer. The other side is an account such as @HDFC/INR.
        return counterparty_bank(account) or listed.bank if account.startswith("@") else f"{account}@{listed.bank}"

    hold = listed.hold
    return _Row(
        listed,
        payment_id=format_payment_id(hold.key.payment_id),
        kind=Kind(hold.kind).name.lower(),
        since=datetime.fromtimestamp(hold.at_us / 1_000_000, UTC),
        debit=describe(hold.debit_account),
        credit=describe(hold.credit_account),
    )


async def _collect(console: Console, session: Session, payment_id: str = "") -> pb.CollectInDoubtResponse:
    query = pb.CollectInDoubtRequest(payment_id=payment_id)
    # Longer than the gateway waits for a bank that hangs, so that the others are still shown.
    return await session.call(console, query, deadlines.attempt_s)


@router.get("")
async def list_in_doubt(request: Request, console: CurrentConsole, session: CurrentSession) -> Response:
    """Show the oldest in-doubt transactions of all banks."""
    collected = await _collect(console, session)
    return page(request, "in_doubt.html.j2", collected=collected, rows=[*map(_to_row, collected.transactions)])


class _Action(BaseModel):
    """An action on an in-doubt attempt, which is identified by its initiator ``of`` and its epoch."""

    of: str = ""
    epoch: Annotated[int, Field(ge=0, lt=2**63)] = 0
    verb: Literal["", "retry", "commit", "abort"] = ""


@router.get("/{bank}/{payment_id}")
async def show_in_doubt(
    request: Request,
    console: CurrentConsole,
    session: CurrentSession,
    bank: str,
    payment_id: str,
    action: Annotated[_Action, Query()],
) -> Response:
    """Show an in-doubt transaction.

    If the query selects an action, also explain its effect and show the form to confirm it.
    """
    collected = await _collect(console, session, payment_id)
    if bank in collected.unavailable_banks:
        raise Unavailable(f"{bank} is unavailable, so this transaction cannot be shown")
    rows = {
        each.bank: _to_row(each)
        for each in collected.transactions
        if (each.hold.key.payer, each.hold.key.epoch) == (action.of, action.epoch)
    }
    if bank not in rows:
        raise NotFound(f"this transaction is not in doubt at {bank}; look for its outcome on the Payments screen")
    # A bank is believed only about its own customer, and only if this bank names it as the other side.
    row = rows[bank]
    if row.debit != bank and (other := rows.get(row.debit)) and other.debit.endswith(f"@{row.debit}"):
        row = row._replace(debit=other.debit)
    if row.credit != bank and (other := rows.get(row.credit)) and other.credit.endswith(f"@{row.credit}"):
        row = row._replace(credit=other.credit)
    return page(request, "in_doubt_details.html.j2", row=row, banks=sorted(rows), action=action)


class _Order(_Action):
    """The fields of the confirmation form. The gateway identifies the operator from the session token."""

    verb: Literal["retry", "commit", "abort"] = "retry"
    reason: str = ""


@router.post("/{bank}/{payment_id}", dependencies=[requires_role_for(pb.ResolveInDoubtRequest)])
async def act(
    request: Request,
    console: CurrentConsole,
    session: CurrentSession,
    bank: str,
    payment_id: str,
    order: Annotated[_Order, Form()],
) -> Response:
    """Submit a retry, commit or abort once.

    On success, a receipt replaces the form. Otherwise only the form's message is replaced.
    """
    inquiry = None
    with errors_in_form(request, "in_doubt_answer.html.j2"):
        if order.verb == "retry":
            retry = pb.RetryInDoubtRequest(bank=bank, payment_id=payment_id, reason=order.reason)
            inquiry = await session.call(console, retry, deadlines.attempt_s)
            arguments = ["retry", bank]
        else:
            key = _to_key(payment_id, order)
            resolve = pb.ResolveInDoubtRequest(
                bank=bank, transaction=key, commit=order.verb == "commit", reason=order.reason
            )
            await session.call(console, resolve, deadlines.attempt_s)
            options = f"--{order.verb}", "--reason", order.reason, "--by", session.user
            arguments = ["resolve", bank, format_transaction_id(key.payment_id, key.payer), *options]
    command = shlex.join(["./cluster", "indoubt", *arguments])
    context = {"bank": bank, "payment_id": payment_id, "order": order, "inquiry": inquiry, "command": command}
    return receipt(request, "in_doubt_receipt.html.j2", **context)


def _to_key(payment_id: str, action: _Action) -> bank_pb2.TransactionKey:
    try:
        return bank_pb2.TransactionKey(
            payment_id=parse_payment_id(payment_id), payer=action.of, epoch=action.epoch
        )
    except ValidationError as error:
        raise InvalidArgument(str(error)) from error
