"""The form that imports a file of members (`nodes.gateway.services.users.importing`).

The console stores no upload. The preview's form contains the parsed members, so that the request which a passkey
confirms is exactly the one that the operator has seen.
"""

import asyncio
import zlib
from base64 import urlsafe_b64encode

from fastapi import APIRouter, Request, Response
from google.protobuf.message import DecodeError

from interbank import InvalidArgument
from interbank.deadlines import deadlines
from interbank.lists.rows import ListError
from interbank.v1 import admin_pb2 as pb
from nodes.common.base64url import decode_base64url
from nodes.core.list_limits import MEMBERS_MAX
from nodes.presentation.users import summarize_import
from nodes.spreadsheets.members_file import read_members
from nodes.web.base.forms import errors_in_form
from nodes.web.base.pages import page, receipt
from nodes.web.base.sessions import CurrentSession, requires_role_for
from nodes.web.base.state import CurrentConsole
from nodes.web.staff.lists import read_list_form

_UNPACKED_BYTES_MAX = 2048 * MEMBERS_MAX
"""More than the longest possible rows need."""
_PAGE = "member_import.html.j2"

router = APIRouter(prefix="/users/_import")


@router.get("/file", dependencies=[requires_role_for(pb.PreviewUserImportRequest)])
async def ask_for_members(request: Request) -> Response:
    """Show the form that takes a file of members."""
    return page(request, _PAGE)


@router.post("/file", dependencies=[requires_role_for(pb.ImportUsersRequest)])
async def preview_members(request: Request, console: CurrentConsole, session: CurrentSession) -> Response:
    """Show every error in an uploaded file, or else the form that imports it."""
    upload, config = await read_list_form(await request.form()), console.config
    try:
        _, rows, errors, warnings = await asyncio.to_thread(
            read_members,
            upload.content,
            config.currency,
            has_mail=config.has_mail,
            banks=config.banks,
            choices=upload.choices,
        )
    except ListError as error:
        return page(request, _PAGE, 400, **upload.context(error))
    query, verdicts = pb.PreviewUserImportRequest(members=[row.member for row in rows]), []
    try:
        if rows or not errors:
            timeout_s = deadlines.bulk_call_s
            found = await session.call(console, query, timeout_s)
            verdicts = [*found.verdicts]
    except InvalidArgument as error:
        return page(request, _PAGE, 400, error=error, **upload.context())
    errors |= {row.line: verdict.error for row, verdict in zip(rows, verdicts, strict=True) if verdict.error}
    if errors:
        return page(request, _PAGE, 400, errors=[*errors.items()], **upload.context())
    packed = urlsafe_b64encode(zlib.compress(query.SerializeToString())).decode()
    summary = summarize_import(query.members, verdicts, config.currency)
    return page(request, _PAGE, 200, summary=summary, warnings=warnings, members=packed, **upload.context())


@router.post("/order", dependencies=[requires_role_for(pb.ImportUsersRequest)])
async def import_members(request: Request, console: CurrentConsole, session: CurrentSession) -> Response:
    """Import the members of a preview, or propose that."""
    # As a parameter, the form would be read before the session has raised the limit on the size of the body.
    form = await request.form()
    packed, reason, password = (str(form.get(name, "")) for name in ("members", "reason", "operator_password"))

    with errors_in_form(request, "user_tasks_answer.html.j2"):
        try:
            content = zlib.decompressobj().decompress(decode_base64url(packed), _UNPACKED_BYTES_MAX)
            members = pb.PreviewUserImportRequest.FromString(content).members
        except ValueError, zlib.error, DecodeError:
            raise InvalidArgument("the form is incomplete: upload the file again") from None
        timeout_s = deadlines.bulk_call_s
        wanted = pb.ImportUsersRequest(members=members, reason=reason, operator_password=password)
        report = await session.call(console, wanted, timeout_s)
        summary = summarize_import(members, report.verdicts, console.config.currency)
        return receipt(request, "member_import_done.html.j2", groups=summary.groups)
