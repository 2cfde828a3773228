"""A console inside the test's process, and a visitor who reads its pages and submits their forms.

The console uses its real HTTP server, which checks the origin of a request and adds the security headers.
"""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import aclosing, contextmanager, suppress
from dataclasses import replace
from functools import partial
from itertools import takewhile
from typing import Any
from uuid import uuid4

import httpx
import lxml.html
from anyio.from_thread import BlockingPortal

from interbank import ClientError, NotStarted, Unavailable
from interbank.names import PeerKind
from interbank.v1 import access_pb2, oidc_pb2
from interbank.v1 import payment_pb2 as pb
from nodes.http_server.gateway import Gateway, PooledChannel
from nodes.http_server.server import WebServer
from nodes.rpc.calls import find_method
from nodes.web.customers.app import serve_customers
from nodes.web.options import ConsoleOptions
from nodes.web.staff.app import serve_everyone
from orchestrator.config.topology import ClusterConfig
from orchestrator.supervisor.lifecycle.planner import node_command
from tests.support.console_options import console_options
from tests.support.gateway.fake_connection import FakeConnection
from tests.support.timing import wait_until

HOSTILE = "\"><xss>{{7*7}} '$(id)'"
"""Text that creates an ``xss`` element if a template fails to escape it. `Page` rejects that element."""


class FaultyGateway(Gateway):
    """The console's connection to a real gateway, on which a test can make calls fail.

    A method is named by its RPC, as in ``Pay``.
    """

    _is_down = False
    _interceptor: tuple[str, Callable[..., Any]] | None = None

    @contextmanager
    def borrow(self) -> Iterator[PooledChannel]:
        if self._is_down:
            raise NotStarted("the gateway is unavailable at gateway.internal")
        with super().borrow() as pooled:
            yield pooled

    async def call(self, request, *arguments, **options):
        send = partial(super().call, request, *arguments, **options)
        if self._interceptor and not self._is_down:
            method, intercept = self._interceptor
            if method == find_method(type(request)).name:
                return await intercept(request, send)
        return await send()

    @contextmanager
    def down(self) -> Iterator[None]:
        """Fail every call, with a message that contains the address ``gateway.internal``."""
        self._is_down = True
        try:
            yield
        finally:
            self._is_down = False

    @contextmanager
    def intercepting(
        self,
        method: str,
        *,
        error: ClientError | None = None,
        edit: Callable[[Any], object] = lambda _: None,
        page_size: int = 0,
    ) -> Iterator[list[Any]]:
        """Collect a method's requests. Raise ``error`` instead of sending them, or ``edit`` their responses.

        A ``page_size`` replaces that of each request, so that a short list has several pages.
        """
        requests = []

        async def intercept(request, send):
            requests.append(request)
            if error:
                raise error
            if page_size:
                request.page_size = page_size
            edit(response := await send())
            return response

        self._interceptor = method, intercept
        try:
            yield requests
        finally:
            self._interceptor = None

    def losing_responses(self, method: str):
        """Let the gateway execute a method's calls, and then fail them as a broken connection would."""

        def lose(_):
            raise Unavailable("the connection was reset")

        return self.intercepting(method, edit=lose)


@contextmanager
def serve_console(
    portal: BlockingPortal, config: ClusterConfig, address: str, *, customers_only: bool = False
) -> Iterator[tuple[FaultyGateway, ConsoleOptions]]:
    """Serve the screens of a running cluster at ``address``, on the event loop of ``portal``."""
    # As in a demo, the console is not confined, or the test's process could never listen again.
    member = replace(config.web_members[-1], injects_faults=True)
    options = console_options(*node_command(config, config.folder, member), "--listen", address)
    if customers_only:
        options = replace(options, customers_only=True, demo_users=())
    server, stop = WebServer("console", options, PeerKind.CLIENT, "plain"), asyncio.Event()
    gateway = FaultyGateway(options.gateway, lambda: server.tls)

    async def serve():
        async with aclosing(gateway):
            await (serve_customers if customers_only else serve_everyone)(options, server, gateway, stop)

    def is_ready():
        assert not serving.done(), serving.result()
        with suppress(httpx.ConnectError):
            return Visitor(f"http://{address}").get("/readyz").status == 200

    serving = portal.start_task_soon(serve)
    try:
        wait_until(is_ready, "the console")
        yield gateway, options
    finally:
        portal.call(stop.set)
        serving.result()


class Page:
    """A response. For an event stream, ``text`` is the first fragment."""

    def __init__(self, visitor: Visitor, response: httpx.Response) -> None:
        self.visitor, self.response = visitor, response
        self.status, self.headers = response.status_code, response.headers
        self.location = self.headers.get("location") or self.headers.get("hx-redirect")
        media_type = self.headers.get("content-type", "").partition(";")[0]
        if media_type == "text/event-stream":
            self.text = next(data for name, data in read_events(response) if name != "current")
        else:
            self.text = response.read().decode()
        self.code = response.json()["code"] if media_type == "application/problem+json" and self.text else ""
        is_html = media_type in ("text/html", "text/event-stream") and self.text.strip()
        self.select = lxml.html.document_fromstring(self.text if is_html else "<html>").cssselect
        assert not self.select("xss"), f"{response.url} does not escape its text"

    def __repr__(self) -> str:
        return f"<{self.status} {self.location or self.texts('.notice') or self.text[:300]}>"

    def texts(self, selector: str) -> list[str]:
        """Return the text of each element that matches a CSS selector."""
        return [" ".join(element.text_content().split()) for element in self.select(selector)]

    def attribute(self, selector: str, name: str) -> str:
        """Return an attribute of the first element that matches a CSS selector."""
        return self.select(selector)[0].attrib[name]

    def follow(self, selector: str = "") -> Page:
        """Open the first link that matches a CSS selector, or by default the target of a redirect."""
        return self.visitor.get(self.attribute(selector, "href") if selector else self.location)

    def form(self, path: str = "", **typed: Any) -> Form:
        """Fill in the first form that has the fields in ``typed``, and whose URL contains ``path``."""
        for element in self.select("form[method=post], form[hx-post]"):
            url = element.get("hx-post") or element.get("action")
            names = {field.get("name") for field in element.cssselect("[name]")}
            if path in url and url != "/logout" and typed.keys() <= names:
                fields = {}
                for name, value in element.form_values():
                    fields.setdefault(name, []).append(value or "")
                return Form(self.visitor, url, fields | typed)
        raise AssertionError(f"{self} has no form for {path!r} with {list(typed)}")


def read_events(response: httpx.Response) -> Iterator[tuple[str, str]]:
    """Yield the name and the data of each server-sent event."""
    lines = response.iter_lines()
    while event := list(takewhile(bool, lines)):
        name = event.pop(0).removeprefix("event: ") if event[0].startswith("event: ") else ""
        yield name, "\n".join(line.removeprefix("data:") for line in event)


class Form:
    """A form that has been filled in."""

    def __init__(self, visitor: Visitor, url: str, fields: dict[str, Any]) -> None:
        self.visitor, self.url, self.fields = visitor, url, fields

    def submit(self, headers: dict[str, str] | None = None, **changes: Any) -> Page:
        """Send the form, with ``changes`` for this time only. As in a browser, the answer can replace its ID."""
        page = self.visitor.request("POST", self.url, data=self.fields | changes, headers=headers)
        for field in page.select("[name=payment_id]"):
            self.fields["payment_id"] = [field.value]
        return page


class Visitor:
    """A browser that keeps cookies, but runs no scripts and follows no redirects."""

    def __init__(self, url: str, cookies: Any = None) -> None:
        # Without idle connections, the client does not have to be closed.
        limits = httpx.Limits(max_keepalive_connections=0)
        options = {"limits": limits, "verify": False, "trust_env": False, "timeout": None}
        self.http = httpx.Client(base_url=url, cookies=cookies, headers={"Origin": url}, **options)
        self.url, self.cookies = url, self.http.cookies

    def request(self, method: str, path: str, **options: Any) -> Page:
        with self.http.stream(method, path, **options) as response:
            return Page(self, response)

    def get(self, path: str, headers: dict[str, str] | None = None, **query: Any) -> Page:
        return self.request("GET", path, headers=headers, params=query or None)

    def post(self, path: str, **fields: Any) -> Page:
        """Send a form that no page offers, with the session's CSRF token."""
        return self.request("POST", path, data={"csrf_token": self.csrf_token(path)} | fields)

    def csrf_token(self, path: str) -> str:
        """Return the CSRF token for a path, or "" without a session."""
        kind = "checkout-" if path.startswith("/pay/") else "session-"
        return next((value.split(".")[-3] for name, value in self.cookies.items() if name.startswith(kind)), "")

    def copy(self) -> Visitor:
        """Return another browser that has the same cookies."""
        return Visitor(self.url, httpx.Cookies(self.cookies))


def open_link(url: str) -> Page:
    """Open an activation link in a new browser, and send its token as the page's script does."""
    origin, token = url.split("/activate#")
    return Visitor(origin).get("/activate").form(token=token).submit()


def activate(url: str, password: str, code: str = "") -> Page:
    """Set a password with an activation link. The status is 200, or 404 if the link or the code is invalid."""
    origin, token = url.split("/activate#")
    return Visitor(origin).post(
        "/activate/password", token=token, code=code, new_password=password, repeated=password
    )


ALICE = {"user": "alice", "role": access_pb2.ROLE_CUSTOMER}


class LoginStub(FakeConnection):
    """A gateway at which every login succeeds, as alice."""

    async def Login(self, _, **__):
        return pb.LoginResponse(token=f"a.b.{uuid4()}", approval_token=f"a.b.{uuid4()}", **ALICE)

    async def ListSessions(self, _, **__):
        return pb.ListSessionsResponse(**ALICE)

    async def ListProviders(self, _, **__):
        return oidc_pb2.ListProvidersResponse()
