"""The Top-ups screen, on which an operator uploads bank statements or a CSV file, and resolves transfers.

The console stores no upload. The browser sends the file once for the preview, and again to confirm it, together
with the digest of the request that the preview showed. If the file or the records have changed in between, the
operator gets a new preview instead. After an interruption, that preview shows what is left.
"""

import asyncio
from collections.abc import Awaitable, Callable
from hashlib import sha256
from typing import Annotated

from fastapi import APIRouter, Form, Path, Request, Response
from google.protobuf.message import Message
from starlette.datastructures import FormData, UploadFile

from interbank import ClientError, InvalidArgument, NotFound, PermissionDenied, Unauthenticated
from interbank.deadlines import deadlines
from interbank.money import parse_amount
from interbank.names import payment_id_from_key
from interbank.v1 import admin_pb2, funding_pb2
from interbank.v1 import bank_statement_pb2 as pb
from interbank.v1.payment_pb2 import OUTCOME_COMMITTED, TransactionKind
from nodes.bank_statements import transfers as bank_transfers
from nodes.bank_statements.archives import File
from nodes.bank_statements.upload import read_upload
from nodes.core.models import Kind
from nodes.http_server.problems import to_problem
from nodes.spreadsheets.funding_file import read_funding_file
from nodes.web.base.pages import load_page, page
from nodes.web.base.sessions import CurrentSession, Session, requires_role_for
from nodes.web.base.state import Console, CurrentConsole
from nodes.web.staff.people import load_owners

_CANDIDATES_MAX = 20
_WORDS = {
    "describe_state": bank_transfers.describe_state,
    "describe_early": bank_transfers.describe_early,
    "describe_payout_faults": bank_transfers.describe_payout_faults,
    "count_and_total": bank_transfers.count_and_total,
    "dispositions": bank_transfers.DISPOSITIONS,
}

_Id = Annotated[str, Path(pattern="^[0-9a-f]{1,32}$")]

router = APIRouter(prefix="/top-ups")


@router.get("")
async def show_top_ups(
    request: Request, console: CurrentConsole, session: CurrentSession, after: str = ""
) -> Response:
    """Show the forms for uploads, and a page of the unmatched transfers. ``after`` is a page token."""
    query = pb.ListUnmatchedTransfersRequest(page_token=after)
    listed = await session.call(console, lambda gateway: gateway.bank_statements.ListUnmatchedTransfers, query)
    return page(request, "top_ups.html.j2", 200, listed=listed, **_WORDS)


# These two routes declare no fields, because FastAPI would read the body before `current_session` allows its size.
@router.post("/statement", dependencies=[requires_role_for("BankStatementService/ImportStatement")])
async def upload_statement(request: Request, console: CurrentConsole, session: CurrentSession) -> Response:
    """Preview bank statements, or import them if the operator has confirmed that preview."""
    return await _answer(request, _import_statement(request, console, session))


@router.post("/list", dependencies=[requires_role_for("FundingService/RunBatch")])
async def upload_list(request: Request, console: CurrentConsole, session: CurrentSession) -> Response:
    """Preview a CSV file of deposits or withdrawals, or run it if the operator has confirmed that preview."""
    return await _answer(request, _run_batch(request, console, session))


async def _answer(request: Request, response: Awaitable[Response]) -> Response:
    """Return ``response``, or show its error inside the form, which keeps its file."""
    try:
        return await response
    except (Unauthenticated, PermissionDenied):
        raise
    except ClientError as error:
        problem = to_problem(error)
        return page(request, "top_ups_answer.html.j2", problem.status, problem=problem)


async def _read_files(form: FormData) -> list[File]:
    if not (uploads := [upload for upload in form.getlist("file") if isinstance(upload, UploadFile)]):
        raise InvalidArgument("choose a file")
    return [(upload.filename or "the file", await upload.read()) for upload in uploads]


def _read_amount(form: FormData, field: str, parse: Callable[[str, str], int], currency: str) -> int:
    try:
        return parse(str(form.get(field, "")), currency)
    except ValueError as error:
        raise InvalidArgument(f"check the {field.replace('_', ' ')}: {error}") from None


def _digest(order: Message) -> str:
    return sha256(order.SerializeToString(deterministic=True)).hexdigest()


async def _import_statement(request: Request, console: Console, session: Session) -> Response:
    form, timeout_s, currency = await request.form(), deadlines.slow_call_s, console.config.currency
    try:
        statement = await asyncio.to_thread(read_upload, await _read_files(form))
    except ValueError as error:
        raise InvalidArgument(f"nothing was imported: {error}") from None
    fingerprint, correction = bank_transfers.fingerprint(statement), None
    # The fields of a correction are still in the form when the operator chooses other files.
    if form.get("corrected") == fingerprint and (reason := str(form.get("reason", "")).strip()):
        difference_minor = _read_amount(form, "difference", bank_transfers.parse_difference, currency)
        correction = pb.StatementCorrection(difference_minor=difference_minor, reason=reason)
    query = pb.PreviewStatementRequest(statement=statement, correction=correction)
    preview = await session.call(
        console, lambda gateway: gateway.bank_statements.PreviewStatement, query, timeout_s
    )
    order, transfers = bank_transfers.request_import(statement, preview.transfers, correction), preview.transfers
    digest, refusal = _digest(order), preview.refusal if preview.HasField("refusal") else None
    if is_done := form.get("previewed") == digest and not refusal:
        if preview.starts_account and form.get("earlier_cash"):
            order.earlier_cash_minor = _read_amount(form, "earlier_cash", parse_amount, currency)
        done = await session.call(
            console, lambda gateway: gateway.bank_statements.ImportStatement, order, timeout_s
        )
        transfers = done.transfers
    context: dict[str, object] = {"statement": statement, "preview": preview}
    context |= {"closing": bank_transfers.closing_part(statement), "earlier_cash": form.get("earlier_cash", "")}
    context |= {"groups": bank_transfers.group_transfers(transfers), "fingerprint": fingerprint}
    context |= {"refusal": refusal, "correction": correction, "wants_correction": "corrects" in form}
    context |= {"is_done": is_done, "digest": digest, "is_outdated": "previewed" in form and not is_done}
    return page(request, "top_ups_statement.html.j2", 200, **context, **_WORDS)


async def _run_batch(request: Request, console: Console, session: Session) -> Response:
    form, timeout_s = await request.form(), deadlines.slow_call_s
    kind = Kind.WITHDRAWAL if form.get("kind") == "withdrawal" else Kind.DEPOSIT
    name, reason = (str(form.get(field, "")).strip() for field in ("name", "reason"))
    if not name:
        raise InvalidArgument("give the list a name")
    (_, content), currency = (await _read_files(form))[0], console.config.currency
    # Excel saves in this encoding unless it is told to use UTF-8, and the preview would reveal a wrong guess.
    file = await asyncio.to_thread(
        read_funding_file, content, kind, currency, reason, banks=console.config.banks, encoding="windows-1252"
    )
    if file.errors:
        return page(request, "top_ups_list.html.j2", 400, errors=file.errors)
    batch = funding_pb2.FundingBatch(kind=TransactionKind.ValueType(kind), key=payment_id_from_key(name))
    for row in file.rows:
        row.is_cash = "is_cash" in form
    batch.rows.extend(file.rows)
    query = funding_pb2.PreviewBatchRequest(batch=batch)
    preview = await session.call(console, lambda gateway: gateway.funding.PreviewBatch, query, timeout_s)
    results = preview.results
    if errors := [(result.row.line, result.error) for result in results if result.error]:
        return page(request, "top_ups_list.html.j2", 400, errors=errors)
    order = funding_pb2.RunBatchRequest(batch=funding_pb2.FundingBatch(kind=batch.kind, key=batch.key))
    order.batch.rows.extend(result.row for result in results if result.row.amount_minor)
    order.whole_balance_accounts.extend(row.account for row in file.rows if not row.amount_minor)
    if is_done := form.get("previewed") == _digest(order):
        results = (await session.call(console, lambda gateway: gateway.funding.RunBatch, order, timeout_s)).results
    context: dict[str, object] = {
        "verb": "Deposit" if kind is Kind.DEPOSIT else "Withdraw",
        "committed": [result for result in results if result.outcome == OUTCOME_COMMITTED],
        "left": [result for result in results if result.outcome != OUTCOME_COMMITTED and result.row.amount_minor],
        "warnings": [*file.warnings, *preview.warnings],
    }
    context |= {"is_done": is_done, "digest": _digest(order), "is_outdated": "previewed" in form and not is_done}
    return page(request, "top_ups_list.html.j2", 200, **context, **_WORDS)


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
    listed = await session.call(console, lambda gateway: gateway.bank_statements.ListUnmatchedTransfers, query)
    if not listed.transfers:
        raise NotFound("there is no such transfer")
    [transfer] = listed.transfers
    if q is None:
        q = transfer.entry.account.partition("@")[0] or transfer.entry.counterparty
    search, found = admin_pb2.ListUsersRequest(search=q, page_size=_CANDIDATES_MAX), admin_pb2.ListUsersResponse()
    if q and not account:
        try:
            found = await session.call(console, lambda gateway: gateway.admin.ListUsers, search)
        except InvalidArgument:  # A payer's name can be any text.
            found.Clear()
    owner = (await load_owners(console, session, [account])).get(account)
    context = {"transfer": transfer, "q": q, "found": found, "account": account, "owner": owner}
    return page(request, "top_ups_transfer.html.j2", 200, **context, **_WORDS)


@router.post("/{transfer_id}", dependencies=[requires_role_for("BankStatementService/ResolveTransfer")])
async def resolve_transfer(  # noqa: PLR0913, PLR0917 - the fields of the form
    request: Request,
    console: CurrentConsole,
    session: CurrentSession,
    transfer_id: _Id,
    account: Annotated[str, Form()] = "",
    reason: Annotated[str, Form()] = "",
    despite_reversal: Annotated[bool, Form()] = False,
    disposition: Annotated[int, Form(ge=0, le=max(bank_transfers.DISPOSITIONS))] = 0,
) -> Response:
    """Credit a transfer to ``account``, or dismiss it as ``disposition`` says. It is safe to repeat."""

    async def resolve() -> Response:
        order = pb.ResolveTransferRequest(
            id=transfer_id, account=account, reason=reason, despite_reversal=despite_reversal
        )
        order.disposition = pb.TransferDisposition.ValueType(disposition)
        await session.call(
            console, lambda gateway: gateway.bank_statements.ResolveTransfer, order, deadlines.slow_call_s
        )
        return load_page(f"/top-ups/{transfer_id}")

    return await _answer(request, resolve())
