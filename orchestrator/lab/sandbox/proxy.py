"""The application of the sandbox proxy, which serves /v1/test/ and forwards everything else to the HTTP API."""

import re
import ssl
from contextlib import aclosing
from functools import partial
from pathlib import Path

import httpx
from fastapi import APIRouter, Depends, FastAPI, Request, Response
from starlette.datastructures import Headers, MutableHeaders
from starlette.responses import StreamingResponse
from starlette.types import ASGIApp, Receive, Scope, Send

from interbank.api_key_format import API_KEY_PREFIX
from nodes.http_server.problems import EXPECTED_ERRORS, Problem, to_problem
from nodes.http_server.request_notes import request_notes
from nodes.security.tokens import digest_token
from orchestrator.lab.sandbox import clock, customers, faults
from orchestrator.lab.sandbox.openapi import describe_test_routes
from orchestrator.lab.sandbox.state import CurrentSandbox, Sandbox, not_ready

KNOWN_API_KEY = "ibk_shop_00000000000000000000000000000000000000000000000083eee2eb"
"""The proxy replaces this key with the merchant's real key, so no gateway ever accepts it."""
_HOP_BY_HOP = {b"connection", b"keep-alive", b"te", b"trailer", b"transfer-encoding", b"upgrade"}
_NOT_FORWARDED = _HOP_BY_HOP | {b"host", b"origin", b"expect", b"content-length", b"test-fault"}
_LOCAL_HOST = re.compile(r"([\w-]+|.+\.(localhost|internal)|[\d.]+|\[.+\])(:\d+)?", re.IGNORECASE)
"""A Host header that is not a name in the public DNS, which a web site could point at this machine."""

_public = APIRouter(prefix="/v1/test")


def create_app(sandbox: Sandbox, test_customers: customers.Customers, *, is_on_loopback: bool = True) -> ASGIApp:
    """Return the proxy's application. Unless it listens on loopback, it answers under any host name."""
    app = FastAPI(
        openapi_url=None,
        generate_unique_id_function=lambda route: route.name.lstrip("_"),
        redirect_slashes=False,
        telemetry={"tracing": False, "metrics": False, "logs": False},
    )
    app.state.sandbox, app.state.accepted_keys = sandbox, {digest_token(f"Bearer {sandbox.api_key}")}
    app.state.orders, app.state.customers = faults.Orders(), test_customers
    app.include_router(_public)
    routers: list[APIRouter] = [faults.router, customers.router, clock.router]
    for router in routers:
        app.include_router(router, dependencies=[Depends(_require_api_key)])
    app.router.default = partial(_forward, sandbox)
    for kind in (*EXPECTED_ERRORS, httpx.TransportError, Exception):
        app.add_exception_handler(kind, _respond_with_problem)

    async def guarded(scope: Scope, receive: Receive, send: Send) -> None:
        headers = MutableHeaders(scope=scope)
        if headers.get("authorization", "").lower() == f"bearer {KNOWN_API_KEY}":
            headers["authorization"] = f"Bearer {sandbox.api_key}"
        problem = _refuse_web_pages(headers, scope["scheme"], is_on_loopback=is_on_loopback)
        problem = problem or faults.refuse_bad_header(Request(scope))
        await (problem.to_response() if problem else app)(scope, receive, send)

    return guarded


@_public.get("/ready", openapi_extra={"security": []})
async def _get_readiness(sandbox: CurrentSandbox) -> dict[str, bool]:
    async with sandbox.lock.shared():
        if obstacle := await sandbox.find_obstacle():
            raise not_ready(obstacle)
    return {"is_ready": True}


@_public.get("/ca.crt", openapi_extra={"security": []}, response_class=Response)
async def _get_authority(sandbox: CurrentSandbox) -> Response:
    return Response(sandbox.folder.ca_certificate.read_bytes(), media_type="application/x-pem-file")


@_public.get("/openapi.json", include_in_schema=False)
async def _get_document(request: Request) -> dict[str, object]:
    return describe_test_routes(request.app, str(request.base_url).removesuffix("/"))


def _refuse_web_pages(headers: Headers, scheme: str, *, is_on_loopback: bool) -> Problem | None:
    """Refuse other origins and DNS rebinding, because every web page can know the API key."""
    host = headers.get("host", "")
    is_local = _LOCAL_HOST.fullmatch(host)
    if is_on_loopback and not is_local:
        return Problem(421, "unknown_host", "call this sandbox as localhost, or start it with --listen")
    if "origin" in headers and not (is_local and headers["origin"] == f"{scheme}://{host}"):
        return Problem(403, "foreign_origin", "a web page may not call a sandbox: call it from your server")
    return None


async def _require_api_key(request: Request, sandbox: CurrentSandbox) -> None:
    """Check each key only once, so that a test can end a fault while the gateway is down."""
    authorization = request.headers.get("authorization", "")
    if digest_token(authorization) in request.app.state.accepted_keys:
        request_notes().is_bearer_accepted = True
        return
    async with sandbox.lock.shared():
        headers = {b"authorization": authorization.encode("latin-1")}
        response = await sandbox.api.get("/v1/api_keys/current", headers=headers)
    if response.is_server_error:
        raise not_ready("the gateway cannot check the API key")
    if not response.is_success:
        detail = "send 'Authorization: Bearer KEY' with an API key of this sandbox"
        raise Problem(401, "unauthenticated", detail, headers={"WWW-Authenticate": "Bearer"})
    request.app.state.accepted_keys.add(digest_token(authorization))
    request_notes().is_bearer_accepted = True


async def _respond_with_problem(_: Request, error: Exception) -> Response:
    is_down = isinstance(error, httpx.TransportError)
    return (not_ready("the HTTP API does not respond") if is_down else to_problem(error)).to_response()


async def _forward(sandbox: Sandbox, scope: Scope, receive: Receive, send: Send) -> None:
    request = Request(scope, receive)
    await request.body()  # A slow upload must not hold the lock.
    response = await faults.run_with_fault(sandbox, request, partial(_call_api, sandbox, request))
    await response(scope, receive, send)


async def _call_api(sandbox: Sandbox, request: Request) -> Response:
    """Return the API's response. All but an event stream is read in full, so that no later crash cuts it short."""
    await request.app.state.customers.prepare_for(await request.body())
    certificate = _find_certificate(sandbox, request)
    api = sandbox.connect_api(certificate) if certificate else sandbox.api
    path, query = request.scope["raw_path"], request.scope["query_string"]
    outgoing = httpx.Request(
        request.method,
        api.base_url,
        headers=[each for each in request.headers.raw if each[0] not in _NOT_FORWARDED],
        content=await request.body(),
        extensions={"target": path + b"?" + query if query else path},  # httpx would normalize a URL.
    )
    upstream = await api.send(outgoing, stream=True)
    headers = MutableHeaders(raw=[each for each in upstream.headers.raw if each[0].lower() not in _HOP_BY_HOP])
    if headers.get("content-type", "").startswith("text/event-stream"):
        return _EventStream(upstream, headers)
    async with aclosing(upstream):
        body = b"".join([chunk async for chunk in upstream.aiter_raw()])
    if path.endswith(b"/openapi.json"):  # The document names its server.
        real, own = (str(url).removesuffix("/").encode() for url in (api.base_url, request.base_url))
        body = body.replace(real, own)
        del headers["content-length"]
    return Response(body, upstream.status_code, headers)


def _find_certificate(sandbox: Sandbox, request: Request) -> Path | None:
    """Return the file of the certificate that the caller has presented, so that the proxy can present it too."""
    default = sandbox.cluster.tls_files.certificate
    if request.scope["scheme"] == "http":  # A session needs a certificate, which plain HTTP cannot carry.
        return None if API_KEY_PREFIX in request.headers.get("authorization", "") else default
    if not (der := getattr(request.state, "client_certificate", None)):
        return None
    pem = ssl.DER_cert_to_PEM_cert(der)
    for key in default.parent.glob("*.key"):
        if pem in key.with_suffix(".crt").read_text():
            return key.with_suffix(".crt")
    raise Problem(403, "certificate_rejected", f"a sandbox accepts only the certificates in {default.parent}")


class _EventStream(StreamingResponse):
    """Relays server-sent events until either side leaves."""

    def __init__(self, upstream: httpx.Response, headers: Headers) -> None:
        super().__init__(upstream.aiter_raw(), upstream.status_code, headers)
        self._upstream = upstream

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async with aclosing(self._upstream):
            try:
                await super().__call__(scope, receive, send)
            except* httpx.TransportError:
                scope["state"]["cut_off"]()
