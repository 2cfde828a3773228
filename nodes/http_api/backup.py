"""The route from which `cluster backup` reads the webhook database. It is not part of the customers' API."""

from collections.abc import AsyncIterator

import msgspec
from fastapi import APIRouter, Request, Response
from fastapi.responses import StreamingResponse

from nodes.http_server.problems import Problem
from nodes.http_server.server import WebServer
from nodes.storage.errors import DatabaseError
from nodes.storage.webhooks import DumpPage, WebhookStore

router = APIRouter(include_in_schema=False)


@router.get("/operator/webhooks")
async def dump_webhooks(request: Request) -> Response:
    """Stream the contents of the webhook database, including the signing secrets, as JSON Lines.

    Each line is one page of the dump. The last line is ``null`` after a complete dump, or an error message as a
    string.
    """
    server: WebServer = request.app.state.server
    if not server.is_operator(request.scope):
        raise Problem(403, "permission_denied", "this request requires a valid operator certificate")
    server.log.info("webhooks_dumped", host=request.client.host if request.client else "")
    store: WebhookStore = request.app.state.webhooks.store

    def encode(line: DumpPage | str | None) -> bytes:
        return msgspec.json.encode(line) + b"\n"

    async def lines() -> AsyncIterator[bytes]:
        try:
            async for page in store.dump():
                yield encode(page)
            yield encode(None)
        except DatabaseError as error:
            yield encode(str(error))

    return StreamingResponse(lines(), media_type="application/jsonl")
