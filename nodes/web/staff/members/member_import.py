"""The form that imports a file of members (`nodes.gateway.services.users.importing`).

The console stores no upload. The preview's form contains the parsed members, so that the request which a passkey
confirms is exactly the one that the operator has seen.
"""

import asyncio
import zlib
from base64 import urlsafe_b64decode, urlsafe_b64encode

from fastapi import APIRouter, Request, Response
from google.protobuf.message import DecodeError
from starlette.datastructures import UploadFile

from interbank import InvalidArgument
from interbank.deadlines import deadlines
from interbank.v1 import admin_pb2 as pb
from nodes.presentation.users import summarize_import
from nodes.spreadsheets.members_file import read_members
from nodes.web.base.forms import errors_in_form
from nodes.web.base.pages import page, receipt
from nodes.web.base.sessions import CurrentSession, requires_role_for
from nodes.web.base.state import CurrentConsole

_LIST_BYTES_MAX = 750_000
"""Even if it cannot be compressed, such a list fits into a field of a form, and into a request to the gateway."""
_PAGE = "member_import.html.j2"

router = APIRouter(prefix="/users/_import")


@router.get("/file", dependencies=[requires_role_for(pb.PreviewUserImportRequest)])
async def ask_for_members(request: Request) -> Response:
    """Show the form that takes a file of members."""
    return page(request, _PAGE)


@router.post("/file", dependencies=[requires_role_for(pb.ImportUsersRequest)])
async def preview_members(request: Request, console: CurrentConsole, session: CurrentSession) -> Response:
    """Show every error in an uploaded file, or else the form that imports it."""
    upload, currency = (await request.form()).get("file"), console.config.currency
    content = await upload.read(4 * _LIST_BYTES_MAX) if isinstance(upload, UploadFile) else b""
    _, rows, errors = await asyncio.to_thread(read_members, content, currency, has_mail=console.config.has_mail)
    query, verdicts = pb.PreviewUserImportRequest(members=[row.member for row in rows]), []
    try:
        if query.ByteSize() > _LIST_BYTES_MAX or len(content) == 4 * _LIST_BYTES_MAX:
            raise InvalidArgument("the file is too large: split it into files of 5,000 members")
        if rows or not errors:
            timeout_s = deadlines.slow_call_s
            found = await session.call(console, query, timeout_s)
            verdicts = [*found.verdicts]
    except InvalidArgument as error:
        return page(request, _PAGE, 400, error=error.message)
    errors |= {row.line: verdict.error for row, verdict in zip(rows, verdicts, strict=True) if verdict.error}
    if errors:
        return page(request, _PAGE, 400, errors=sorted(errors.items()))
    packed = urlsafe_b64encode(zlib.compress(query.SerializeToString())).decode()
    return page(request, _PAGE, summary=summarize_import(query.members, verdicts, currency), members=packed)


@router.post("/order", dependencies=[requires_role_for(pb.ImportUsersRequest)])
async def import_members(request: Request, console: CurrentConsole, session: CurrentSession) -> Response:
    """Import the members of a preview, or propose that."""
    # As a parameter, the form would be read before the session has raised the limit on the size of the body.
    form = await request.form()
    packed, reason, password = (str(form.get(name, "")) for name in ("members", "reason", "operator_password"))

    with errors_in_form(request, "user_tasks_answer.html.j2"):
        try:
            content = zlib.decompressobj().decompress(urlsafe_b64decode(packed), _LIST_BYTES_MAX)
            members = pb.PreviewUserImportRequest.FromString(content).members
        except (ValueError, zlib.error, DecodeError):
            raise InvalidArgument("the form is incomplete: upload the file again") from None
        timeout_s = deadlines.slow_call_s
        wanted = pb.ImportUsersRequest(members=members, reason=reason, operator_password=password)
        report = await session.call(console, wanted, timeout_s)
        summary = summarize_import(members, report.verdicts, console.config.currency)
        return receipt(request, "member_import_done.html.j2", groups=summary.groups)
