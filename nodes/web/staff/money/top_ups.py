"""The Top-ups screen, on which an operator uploads bank statements or a list, and sees what is unmatched.

The console stores no upload. The browser sends the file once for the preview, and again to confirm it, together
with the digest of the request that the preview showed. If the file or the records have changed in between, the
operator gets a new preview instead. After an interruption, that preview shows what is left.
"""

import asyncio
from collections.abc import Collection
from hashlib import sha256
from typing import NamedTuple

from fastapi import APIRouter, Depends, Request, Response
from google.protobuf.message import Message
from starlette.datastructures import FormData, UploadFile

from interbank import InvalidArgument
from interbank.deadlines import deadlines
from interbank.lists.rows import ListError
from interbank.names import payment_id_from_key
from interbank.typed_amounts import AmountError
from interbank.v1 import bank_statement_pb2 as pb
from interbank.v1 import funding_pb2
from interbank.v1.payment_pb2 import OUTCOME_COMMITTED, TransactionKind
from nodes.bank_statements import transfers as bank_transfers
from nodes.bank_statements.archives import UPLOAD_BYTES_MAX, File
from nodes.bank_statements.upload import read_upload
from nodes.core.closed_loop.bank_transfers import Disposition, State
from nodes.core.models import Kind
from nodes.spreadsheets.funding_file import parse_reason, read_funding_file
from nodes.web.base.amounts import explain_amount, read_amount
from nodes.web.base.forms import errors_in_form
from nodes.web.base.pages import page
from nodes.web.base.problems import FormError
from nodes.web.base.sessions import CurrentSession, Session, requires_role_for
from nodes.web.base.state import Console, CurrentConsole
from nodes.web.staff.lists import read_list_form


class EntryKind(NamedTuple):
    """Unmatched entries that an operator can choose from all pages at once."""

    label: str
    states: Collection[int]


KINDS = {
    "recalls": EntryKind("Reversals, and the credits that they took back", (State.REVERSAL, State.REVERSED)),
    "named": EntryKind("Credits for a known member", (State.MATCHED, State.DECLINED, State.LISTED)),
    "unnamed": EntryKind("Credits for which no member was found", (State.UNMATCHED,)),
    "all": EntryKind("Entries of every kind", tuple(State)),
}
WORDS = {
    "describe_state": bank_transfers.describe_state,
    "describe_early": bank_transfers.describe_early,
    "describe_payout_faults": bank_transfers.describe_payout_faults,
    "describe_skipped": bank_transfers.describe_skipped,
    "count_and_total": bank_transfers.count_and_total,
    "dispositions": bank_transfers.DISPOSITIONS,
    "Disposition": Disposition,
}

_FORM_BYTES_MAX = 500_000
"""For the fields of the form and the headers of its files."""

router = APIRouter(prefix="/top-ups")


@router.get("")
async def show_top_ups(
    request: Request, console: CurrentConsole, session: CurrentSession, after: str = ""
) -> Response:
    """Show the forms for uploads, and a page of the unmatched transfers. ``after`` is a page token."""
    query = pb.ListUnmatchedTransfersRequest(page_token=after)
    listed = await session.call(console, query)
    return page(request, "top_ups.html.j2", 200, listed=listed, kinds=KINDS, **WORDS)


def _allow_statements(request: Request) -> None:
    request.state.upload_bytes_max = UPLOAD_BYTES_MAX + _FORM_BYTES_MAX


# These two routes declare no fields, because FastAPI would read the body before `current_session` allows its size.
@router.post("/statement", dependencies=[Depends(_allow_statements), requires_role_for(pb.ImportStatementRequest)])
async def upload_statement(request: Request, console: CurrentConsole, session: CurrentSession) -> Response:
    """Preview bank statements, or import them if the operator has confirmed that preview."""
    with errors_in_form(request, "top_ups_answer.html.j2"):
        return await _import_statement(request, console, session)


@router.post("/list", dependencies=[requires_role_for(funding_pb2.RunBatchRequest)])
async def upload_list(request: Request, console: CurrentConsole, session: CurrentSession) -> Response:
    """Preview a list of deposits or withdrawals, or run it if the operator has confirmed that preview."""
    with errors_in_form(request, "top_ups_answer.html.j2"):
        return await _run_batch(request, console, session)


async def _read_files(form: FormData) -> list[File]:
    if not (uploads := [upload for upload in form.getlist("file") if isinstance(upload, UploadFile)]):
        raise InvalidArgument("choose a file")
    return [(upload.filename or "the file", await upload.read()) for upload in uploads]


def _read_difference(text: str, currency: str) -> int:
    try:
        return bank_transfers.parse_difference(text, currency)
    except AmountError as error:
        raise FormError(explain_amount(error, currency), "difference") from None


def digest_of(order: Message) -> str:
    """Return the value with which a confirmation proves what its preview showed."""
    return sha256(order.SerializeToString(deterministic=True)).hexdigest()


async def _import_statement(request: Request, console: Console, session: Session) -> Response:
    """Each step that visits every entry runs in a thread, so that the console keeps serving its other users."""
    form, timeout_s, currency = await request.form(), deadlines.bulk_call_s, console.config.currency
    files = [(it.filename or "the file", it.file) for it in form.getlist("file") if isinstance(it, UploadFile)]
    try:
        statement = await asyncio.to_thread(read_upload, files)
    except ValueError as error:
        raise InvalidArgument(f"nothing was imported: {error}") from None
    fingerprint, correction = await asyncio.to_thread(bank_transfers.fingerprint, statement), None
    # The fields of a correction are still in the form when the operator chooses other files.
    if form.get("corrected") == fingerprint and (reason := str(form.get("reason", "")).strip()):
        difference_minor = _read_difference(str(form.get("difference", "")), currency)
        correction = pb.StatementCorrection(difference_minor=difference_minor, reason=reason)
    query = pb.PreviewStatementRequest(statement=statement, correction=correction)
    preview = await session.call(console, query, timeout_s)
    transfers = preview.transfers
    order = await asyncio.to_thread(bank_transfers.request_import, statement, transfers, correction)
    digest, refusal = digest_of(order), preview.refusal if preview.HasField("refusal") else None
    if is_done := form.get("previewed") == digest and not refusal:
        if preview.starts_account and (cash := str(form.get("earlier_cash", "")).strip()):
            order.earlier_cash_minor = read_amount(cash, currency, "earlier_cash", may_be_zero=True)
        done = await session.call(console, order, timeout_s)
        transfers = done.transfers
    elif "previewed" in form and not (refusal or preview.has_news):
        is_done = True  # The page repeats a confirmation whose answer was lost, and that import has left nothing.
    context: dict[str, object] = {"statement": statement, "preview": preview}
    context |= {"closing": bank_transfers.closing_part(statement), "earlier_cash": form.get("earlier_cash", "")}
    context |= {
        "groups": await asyncio.to_thread(bank_transfers.group_transfers, transfers),
        "fingerprint": fingerprint,
    }
    context |= {"refusal": refusal, "correction": correction, "wants_correction": "corrects" in form}
    context |= {"is_done": is_done, "digest": digest, "is_outdated": "previewed" in form and not is_done}
    return await asyncio.to_thread(page, request, "top_ups_statement.html.j2", 200, **context, **WORDS)


async def _run_batch(request: Request, console: Console, session: Session) -> Response:
    form, timeout_s = await request.form(), deadlines.bulk_call_s
    kind = Kind.WITHDRAWAL if form.get("kind") == "withdrawal" else Kind.DEPOSIT
    name, reason = (str(form.get(field, "")).strip() for field in ("name", "reason"))
    if not name:
        raise FormError("give the list a name", "name")
    try:
        reason = parse_reason(reason)
    except ValueError as error:
        raise FormError(str(error).replace("the reason", "the text for the members", 1), "reason") from None
    upload, config = await read_list_form(form), console.config
    try:
        file = await asyncio.to_thread(
            read_funding_file,
            upload.content,
            kind,
            config.currency,
            reason,
            banks=config.banks,
            choices=upload.choices,
        )
    except ListError as error:
        return page(request, "top_ups_list.html.j2", 400, **upload.context(error))
    if file.errors:
        return page(request, "top_ups_list.html.j2", 400, errors=file.errors, **upload.context())
    batch = funding_pb2.FundingBatch(kind=TransactionKind.ValueType(kind), key=payment_id_from_key(name))
    for row in file.rows:
        row.is_cash = "is_cash" in form
    batch.rows.extend(file.rows)
    # The tick is still in the form when the operator chooses another file, so it names the list that it confirms.
    listed = digest_of(batch)
    batch.rows_are_new = form.get("rows_are_new") == listed
    preview = await session.call(console, funding_pb2.PreviewBatchRequest(batch=batch), timeout_s)
    results = preview.results
    may_repeat = any(result.error_code == funding_pb2.FUNDING_ERROR_POSSIBLE_REPEAT for result in results)
    question = {"listed": listed, "rows_are_new": batch.rows_are_new, "may_repeat": may_repeat}
    if errors := [(result.row.line, result.error) for result in results if result.error]:
        return page(request, "top_ups_list.html.j2", 400, errors=errors, **question, **upload.context())
    order = funding_pb2.RunBatchRequest(batch=batch, name=name)
    del order.batch.rows[:]
    order.batch.rows.extend(result.row for result in results if result.row.amount_minor)
    order.whole_balance_accounts.extend(row.account for row in file.rows if not row.amount_minor)
    if is_done := form.get("previewed") == digest_of(order):
        results = (await session.call(console, order, timeout_s)).results
    context: dict[str, object] = {
        "verb": "Deposit" if kind is Kind.DEPOSIT else "Withdraw",
        "committed": [result for result in results if result.outcome == OUTCOME_COMMITTED],
        "left": [result for result in results if result.outcome != OUTCOME_COMMITTED and result.row.amount_minor],
        "warnings": [*file.warnings, *preview.warnings],
    }
    context |= {"is_done": is_done, "digest": digest_of(order), "is_outdated": "previewed" in form and not is_done}
    return page(request, "top_ups_list.html.j2", 200, **context, **question, **upload.context(), **WORDS)
