"""The route that pays a payment file. It responds with 2xx only for a fully paid file or a valid dry run."""

import asyncio
import io
import re
from collections.abc import AsyncIterator
from functools import partial
from http import HTTPStatus
from typing import Annotated

from fastapi import APIRouter, Depends, Query, Request, Response

from interbank import (
    ClientError,
    DuplicateFile,
    FileResult,
    InvalidFile,
    OutcomeUnknown,
    PaymentOrder,
    ResourceExhausted,
    UnderfundedFile,
)
from interbank.deadlines import deadlines
from interbank.errors import STREAM_REJECTIONS
from interbank.file_payer import FileOptions, FilePayer, summarize
from interbank.file_reader import FILE_BYTES_MAX, START_BYTES, refuse_long_list
from interbank.groups import GroupOrder, GroupResult
from interbank.lists.table import is_workbook
from interbank.models import answer_from_proto
from interbank.payment_files import Instruction
from interbank.retry import Answer
from interbank.v1 import access_pb2
from interbank.v1 import payment_pb2 as pb
from nodes.http_api import schemas
from nodes.http_api.caller import Caller, CurrentCaller, customer_with
from nodes.http_api.openapi import KEY_HEADER, PAYMENT_FILE
from nodes.http_api.payments import idempotency_key
from nodes.http_server.problems import Problem
from nodes.rpc.calls import UnaryRequest
from nodes.rpc.errors import RpcError
from nodes.rpc.interceptors.limits import ConcurrencyLimit

router = APIRouter(prefix="/v1")

_Customer = Annotated[str, Depends(customer_with(access_pb2.SCOPE_PAY))]
_UPLOAD_TIMEOUT_S = 120.0
_CHARSET = re.compile(r';[ \t]*charset="?([^";\s]*)', re.IGNORECASE)
_in_progress = ConcurrencyLimit("files", per_identity=2, total=4)
"""Limits concurrent uploads, because each file stays in memory from its upload until the response."""
_in_progress_by_user = ConcurrencyLimit("files", per_identity=2)
"""Prevents a single user with two clients from occupying all upload slots."""


@router.post("/payment_files", tags=["Payments"], **PAYMENT_FILE)
async def pay_file(
    request: Request, caller: CurrentCaller, user: _Customer, query: Annotated[schemas.FileQuery, Query()]
) -> Response:
    """Make all payments in an ISO 20022 pain.001 file (`application/xml`) or a CSV file (`text/csv`).

    The whole file is validated before the first payment, and its accounts must cover it. Each payment is then
    committed or declined on its own, unless you set `all_or_nothing`. If you submit the same file again, only the
    payments that have no outcome yet are made.

    The response is JSON by default. To receive a status report instead, send the file's own media type in the
    `Accept` header. The report is a pain.002 for a pain.001 file and a CSV for a CSV file. It replaces the body of
    a 200 or 409 response, and of the response that rejects an invalid or duplicate pain.001 file.

    If a CSV file is not in UTF-8 and has no byte order mark, state its encoding, as in
    `Content-Type: text/csv; charset=windows-1252`.

    An API key needs the `pay` scope.
    """
    media_type = request.headers.get("content-type", "").partition(";")[0].strip().lower()
    if media_type not in ("application/xml", "text/xml", "text/csv"):
        raise Problem(415, "unsupported_media_type", "send the header Content-Type: application/xml or text/csv")
    key = idempotency_key(request) if media_type == "text/csv" or KEY_HEADER in request.headers else ""
    encoding = charset[1] if (charset := _CHARSET.search(request.headers["content-type"])) else ""
    wants_report = media_type in request.headers.get("accept", "").lower() and not query.dry_run
    payer = FilePayer(
        user,
        partial(_call, caller),
        lambda batch: asyncio.create_task(_send(caller, batch)),
        partial(_send_group, caller),
        asyncio.sleep,
        asyncio.to_thread,
        deadlines.call_s,
    )
    client = getattr(request.state, "client_identity", user)  # a caller with an API key may have no certificate
    try:
        with _in_progress.hold(client), _in_progress_by_user.hold(user):
            result = await payer.pay(
                await _read_body(request, key, encoding),
                key,
                FileOptions(**query.model_dump()),
                encoding=encoding,
                encoding_option=f"`Content-Type: {media_type}; charset=windows-1252`",
            )
            return await asyncio.to_thread(_respond, result, media_type if wants_report else "")
    except RpcError as error:
        raise ResourceExhausted(error.message, retry_after_s=1.0) from None
    except InvalidFile as error:
        status, code, detail = 400, "invalid_file", "the file was rejected, and this request paid nothing"
        if isinstance(error, DuplicateFile):
            status, code, detail = 422, "duplicate_file", f"{error.mistakes[0].message} (?force=true)"
        elif isinstance(error, UnderfundedFile):
            advice = "add money and send the same file again"
            status, code, detail = 422, "underfunded_file", f"{error.mistakes[0].message}; {advice}"
        if wants_report and (report := error.report()):
            return Response(report, status, media_type=media_type)
        mistakes = [{"line": line, "reason": reason, "message": text} for line, reason, text in error.mistakes]
        raise Problem(status, code, detail, error.violations, mistakes=mistakes) from None


async def _read_body(request: Request, key: str, encoding: str) -> bytes:
    request.state.body_bytes_max = FILE_BYTES_MAX  # only now that the gateway has confirmed the session
    try:
        async with asyncio.timeout(_UPLOAD_TIMEOUT_S):
            body = io.BytesIO()  # Joining the chunks would need the memory twice.
            chunks = request.stream()
            async for chunk in chunks:
                body.write(chunk)
                if body.tell() - len(chunk) < START_BYTES <= body.tell():
                    await _check_start(body.getvalue(), chunks, key, encoding)
    except TimeoutError:
        raise Problem(503, "unavailable", f"the file did not arrive within {_UPLOAD_TIMEOUT_S:g} s") from None
    content = body.getvalue()
    if is_workbook(content):  # A fault in the native library that reads workbooks would end this public process.
        raise Problem(415, "unsupported_media_type", "the body is a workbook or an archive; send a CSV file")
    return content


async def _check_start(start: bytes, rest: AsyncIterator[bytes], key: str, encoding: str) -> None:
    """Raise `InvalidFile` if a file already has too many rows, so that the ``rest`` needs no memory."""
    try:
        await asyncio.to_thread(refuse_long_list, start, key, encoding)
    except InvalidFile:
        async for _ in rest:  # Many clients read no response until they have sent everything.
            pass
        raise


def _respond(result: FileResult, report_type: str) -> Response:
    problem = None
    if result.pending:
        problem = Problem(503, "unavailable", f"{result.pending} payments have no outcome; send the file again")
    elif result.rejected:  # not 402, whose advice to use a new key would pay the others twice
        problem = Problem(409, "payments_declined", f"{result.rejected} payments were declined, which is final")
    status = problem.status if problem else HTTPStatus.OK
    if report_type and not result.pending:
        return Response(result.report(), status, media_type=report_type)
    outcomes = [*map(_describe, result.file.instructions, result.outcomes, strict=False)]
    file = schemas.FileResult(**summarize(result), outcomes=outcomes)
    if problem is None:
        return Response(file.model_dump_json(), media_type="application/json")
    problem.members["file"] = file.model_dump(mode="json")
    return problem.to_response()


def _describe(instruction: Instruction, answer: Answer) -> schemas.FileOutcome:
    if isinstance(answer, ClientError):
        outcome, reason, transaction_id = "unknown" if answer.may_have_moved else "declined", answer.message, None
    else:
        outcome, reason, transaction_id = answer.outcome, answer.reason, answer.transaction_id
    return schemas.FileOutcome(
        instruction.line,
        answer.payment_id or "",
        instruction.end_to_end_id or None,
        outcome,
        reason or None,
        transaction_id,
    )


async def _call(caller: Caller, _method: str, message: UnaryRequest[object]) -> object:
    return await caller.call(message)


async def _send_group(caller: Caller, order: GroupOrder) -> GroupResult:
    return GroupResult.from_response(await caller.call(order.to_proto(), deadlines.attempt_s))


async def _send(caller: Caller, batch: list[PaymentOrder]) -> list[Answer]:
    results: dict[str, pb.PayResult] = {}
    failure: ClientError = OutcomeUnknown("the gateway ended the stream")
    message = pb.PayManyRequest(payments=[each.to_proto() for each in batch])
    try:
        # A stream of one request. With several, a write to a rejected stream would hide the rejection.
        with caller.stream(message, deadlines.attempt_s) as responses:
            async for response in responses:
                results.update((each.payment_id, each) for each in response.results)
    except ClientError as error:
        failure = error if isinstance(error, STREAM_REJECTIONS) else OutcomeUnknown(error.message)
    return [
        answer_from_proto(results[each.payment_id], each) if each.payment_id in results else failure
        for each in batch
    ]
