"""A `WebServer` in the test's process, with a small application."""

import asyncio
from datetime import UTC, datetime

import pytest
from fastapi import FastAPI, Request, Response
from fastapi.responses import StreamingResponse

from interbank import Movement, PaymentView, Statement, Unavailable
from interbank.feed import CsvEncoder, statements_to_parts
from interbank.names import PeerKind
from nodes.http_server.gateway import cancel_on_disconnect
from nodes.http_server.problems import EXPECTED_ERRORS, to_problem
from nodes.http_server.server import WebOptions, WebServer
from nodes.http_server.statements import download
from orchestrator.config.ports import reserve_port
from tests.support.credentials import Authority
from tests.support.timing import run_ready_tasks

_NOW = datetime.now(UTC)
_PAYMENT = PaymentView("id", "a@A", "b@B", 1, "INR", "x" * 1000, "committed", "", "incoming", _NOW, _NOW)
[PART] = statements_to_parts([Statement("b@B", "INR", "UTC", _NOW, _NOW, 0, 0, (Movement(_PAYMENT, 1, 1),) * 50)])

app = FastAPI(exception_handlers=dict.fromkeys(EXPECTED_ERRORS, lambda _, error: to_problem(error).to_response()))


@app.api_route("/echo", methods=["GET", "POST"])
async def echo(request: Request):
    return {"client": request.client.host, "url": str(request.url), "body": (await request.body()).decode()}


@app.get("/queued")
async def queued(request: Request):
    return await cancel_on_disconnect(request, app.state.call)


@app.get("/large")
async def large():
    return Response(bytes(20_000_000))


@app.get("/live")
async def live():
    async def events():
        asyncio.current_task().set_name("live")
        yield "data: first\n\n"
        await asyncio.Event().wait()

    return StreamingResponse(events(), media_type="text/event-stream")


@app.get("/statement")
async def statement(count: int, fails: bool = False):
    """Stream ``count`` parts. ``app.state.parts_read`` counts them, and is None once their source is closed."""

    async def parts():
        try:
            for app.state.parts_read in range(count):
                yield PART
            if fails:
                raise Unavailable("the gateway has stopped")
        finally:
            app.state.parts_read = None

    return await download(parts(), CsvEncoder(), "text/csv")


@pytest.fixture
def authority(tmp_path):
    return Authority(tmp_path)


@pytest.fixture
async def serve(authority, tmp_path):
    """Provide a function that starts a server with the given `WebOptions`, and returns its port."""
    stop, tasks = asyncio.Event(), []

    async def serve(security="plain", **proxy):
        files, port = authority.leaf(authority.identity(PeerKind.CLIENT, "console")), reserve_port()
        process = {"log": tmp_path / "console.log", "instance": "", "lifeline_fd": None, **files._asdict()}
        options = WebOptions(listen=f"127.0.0.1:{port}", hosts=(), gateway="", **process, **proxy)
        server = WebServer("console", options, PeerKind.CLIENT, security)
        tasks.append(asyncio.create_task(server.serve(app, stop)))
        await run_ready_tasks()
        return port

    serve.state = app.state
    yield serve
    stop.set()
    await asyncio.gather(*tasks)
