"""What the tests of every shop integration need: a cluster, TLS, a proxy that injects faults, and the ledger.

    with ShopCluster(folder) as cluster, cluster.proxy_to_shop(port) as front, cluster.proxy_to_api() as api:
        cluster.add_origin(front.url)
        settings = api.url, cluster.create_api_key("requests", "refunds"), cluster.shop_tls.ca
        secret = cluster.create_webhook_endpoint(f"{front.url}/webhook")
        with api.losing_responses("POST", "/v1/refunds"):
            ...

The merchant is the demo user shop, at HDFC, and the customer is alice, at ICICI.
"""

import http.client
import re
import socket
import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import NamedTuple, Self
from urllib.parse import urlsplit

import httpx
from playwright.sync_api import Page

from interbank import TransactionResult
from interbank.names import PeerKind
from interbank.tls import TlsFiles
from orchestrator.config.paths import ClusterFolder
from orchestrator.lab.harness.cluster import ClusterHandle
from tests.support.browser import button, unfold_logins
from tests.support.credentials import Authority
from tests.support.failpoints import held_at
from tests.support.running_cluster import DEADLINE_S, ROOT, RunningCluster
from tests.support.server_thread import in_thread
from tests.support.timing import wait_until
from tests.support.tools import skip_for_lack_of

_HOP_BY_HOP = {"connection", "keep-alive", "transfer-encoding", "content-length"}


def require_environment(name: str) -> Path:
    """Return the Python of a virtual environment such as ``.venv-pretix``, or skip the test."""
    if not (ROOT / name / ".stamp").exists():
        skip_for_lack_of(f"the environment {name}: run `make {name}/.stamp`")
    return ROOT / name / "bin/python"


def wait_until_listening(port: int, process, log: Path) -> None:
    """Wait until a shop's process accepts connections. Fails with its log if the process exits."""

    def is_listening() -> bool:
        assert process.poll() is None, log.read_text()
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    wait_until(is_listening, "the shop listens")


class Response(NamedTuple):
    status: int
    headers: list[tuple[str, str]]
    body: bytes


@dataclass
class Request:
    """A request that a `Proxy` has received. ``response`` is the upstream server's, once that has answered."""

    method: str
    path: str
    headers: dict[str, str]
    """With names in lower case."""
    body: bytes
    response: Response | None = None


@dataclass(eq=False)
class _Fault:
    method: str
    path: str
    apply: Callable[[Request], Response | None]
    requests: list[Request] = field(default_factory=list)


class Proxy(ThreadingHTTPServer):
    """A reverse proxy at ``url`` that terminates TLS, records ``requests``, and injects faults.

    Each fault is a context manager. It takes a method and a regular expression that is searched for in the path,
    and provides the list of the requests that it has affected so far. If several faults match, the newest applies.
    """

    request_queue_size = 128

    def __init__(self, tls: TlsFiles, upstream_url: str, upstream_ca: Path | None = None) -> None:
        super().__init__(("127.0.0.1", 0), _ProxyHandler)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(tls.certificate, tls.key)
        # The handshake then takes place in the connection's thread, where an idle browser blocks nobody else.
        self.socket = context.wrap_socket(self.socket, server_side=True, do_handshake_on_connect=False)
        self.url = f"https://localhost:{self.server_port}"
        self.requests: list[Request] = []
        self._upstream = urlsplit(upstream_url).netloc
        self._upstream_tls = ssl.create_default_context(cafile=upstream_ca) if upstream_ca else None
        self._faults: list[_Fault] = []

    def forward(self, request: Request) -> Response:
        """Send a request to the upstream server. Call this with a recorded webhook to deliver a duplicate."""
        headers = {name: value for name, value in request.headers.items() if name not in _HOP_BY_HOP}
        if self._upstream_tls:
            connection = http.client.HTTPSConnection(
                self._upstream, timeout=DEADLINE_S, context=self._upstream_tls
            )
            headers["host"] = self._upstream
        else:
            connection = http.client.HTTPConnection(self._upstream, timeout=DEADLINE_S)
            headers |= {"x-forwarded-proto": "https", "x-forwarded-for": "127.0.0.1"}
        with closing(connection):
            connection.request(request.method, request.path, request.body or None, headers)
            response = connection.getresponse()
            request.response = Response(response.status, response.getheaders(), response.read())
        return request.response

    def losing_responses(self, method: str, path: str, times: int | None = None) -> AbstractContextManager[list]:
        """Forward the requests, but close the connection instead of responding: always, or the first ``times``."""
        lost = []

        def lose(request: Request) -> Response | None:
            response = self.forward(request)
            lost.append(response)
            return None if times is None or len(lost) <= times else response

        return self.intercepting(method, path, lose)

    def dropping_requests(self, method: str, path: str) -> AbstractContextManager[list]:
        """Close the connection without forwarding the request."""
        return self.intercepting(method, path, lambda _: None)

    def swallowing_requests(self, method: str, path: str) -> AbstractContextManager[list]:
        """Respond with 204 without forwarding the request, so that a webhook is lost and is never sent again."""
        return self.intercepting(method, path, lambda _: Response(204, [], b""))

    @contextmanager
    def holding_responses(self, method: str, path: str) -> Iterator[list]:
        """Forward the requests, but delay their responses until the block ends. Lists only answered requests."""
        released, held = threading.Event(), []

        def hold(request: Request) -> Response:
            response = self.forward(request)
            held.append(request)
            released.wait()
            return response

        try:
            with self.intercepting(method, path, hold):
                yield held
        finally:
            released.set()

    @contextmanager
    def intercepting(self, method: str, path: str, apply: Callable[[Request], Response | None]) -> Iterator[list]:
        """Let ``apply`` handle the requests. If it returns None, the connection is closed without a response."""
        fault = _Fault(method, path, apply)
        self._faults.insert(0, fault)
        try:
            yield fault.requests
        finally:
            self._faults.remove(fault)

    def respond(self, request: Request) -> Response | None:
        self.requests.append(request)
        for fault in list(self._faults):
            if fault.method == request.method and re.search(fault.path, request.path):
                fault.requests.append(request)
                return fault.apply(request)
        return self.forward(request)


class _ProxyHandler(BaseHTTPRequestHandler):
    server: Proxy
    disable_nagle_algorithm = True

    def handle(self) -> None:
        with suppress(OSError, http.client.HTTPException):  # Tests kill the processes on both sides.
            super().handle()

    def relay(self) -> None:
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        headers = {name.lower(): value for name, value in self.headers.items()}
        if response := self.server.respond(Request(self.command, self.path, headers, body)):
            self.send_response_only(response.status)
            for name, value in response.headers:
                if name.lower() not in _HOP_BY_HOP:
                    self.send_header(name, value)
            self.send_header("Content-Length", str(len(response.body)))
            self.end_headers()
            self.wfile.write(response.body)

    do_GET = do_HEAD = do_POST = do_PUT = do_PATCH = do_DELETE = relay  # noqa: N815 - the base class's names

    def log_message(self, *_: object) -> None:
        pass


@dataclass
class Totals:
    """The sums of the committed transactions of one payment request, in minor units."""

    received_minor: int = 0
    refunded_minor: int = 0
    reserved_minor: int = 0


class ShopCluster(RunningCluster):
    """A cluster that runs during a ``with`` block, and whose webhooks trust the certificate ``shop_tls``.

    ``merchant`` and ``customer`` are gRPC clients of shop and alice, which do not pass through any `Proxy`.
    """

    def __init__(self, folder: Path, **options) -> None:
        super().__init__(folder, is_test=True, is_web=True, has_sbi=False, **options)
        authority = Authority(folder / "shop-tls")
        self.shop_tls = authority.leaf(authority.identity(PeerKind.GATEWAY))
        self.ca = folder / "certs/ca/ca.crt"
        self._handle, self._origins = ClusterHandle(ClusterFolder(folder)), []

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            stack.callback(super().__exit__)
            self.run("up", SSL_CERT_FILE=str(self.shop_tls.ca))
            self.merchant = stack.enter_context(self.client("shop"))
            self.customer = stack.enter_context(self.client("alice"))
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def proxy_to_shop(self, port: int) -> AbstractContextManager[Proxy]:
        """Return the TLS front of a shop that serves plain HTTP. Browsers need ``ignore_https_errors=True``."""
        return in_thread(Proxy(self.shop_tls, f"http://127.0.0.1:{port}"))

    def proxy_to_api(self) -> AbstractContextManager[Proxy]:
        """Return a proxy for the shop's calls to the HTTP API. The shop must trust ``shop_tls.ca``."""
        return in_thread(Proxy(self.shop_tls, self.api_url, self.ca))

    def add_origin(self, origin: str) -> None:
        """Allow the merchant's customers to return to ``origin``."""
        self._origins.append(f"--origin={origin}")
        self.run("user", "set", "shop", "--merchant=Example Shop", *self._origins)

    def create_api_key(self, *scopes: str) -> str:
        """Return the secret of a new API key of the merchant."""
        return self.merchant.create_api_key("shop", scopes, password="shop123").secret

    def create_webhook_endpoint(self, url: str, *event_types: str) -> str:
        """Register an endpoint for these types of events, or for all types, and return its secret."""
        response = httpx.post(
            f"{self.api_url}/v1/webhook_endpoints",
            json={"url": url, "event_types": event_types},
            headers={"Authorization": f"Bearer {self.create_api_key('webhooks')}"},
            verify=ssl.create_default_context(cafile=self.ca),
            trust_env=False,
            timeout=DEADLINE_S,
        )
        assert response.is_success, response.text
        return response.json()["secret"]

    def approve(self, link: str) -> TransactionResult:
        """Approve a payment request as alice, without a browser. The result is committed or declined."""
        return self.customer.approve(link, "alice@ICICI", timeout=DEADLINE_S)

    @contextmanager
    def killing_at(self, node: str, failpoint: str) -> Iterator[None]:
        """Kill a node with SIGKILL at a failpoint, and wait until the cluster serves again.

        The block must start the work that reaches the failpoint, in a thread or in a browser, without waiting for
        its result. The node is killed when the block has ended and the node has reached the failpoint.
        """
        with held_at(self._handle.folder.failpoint_file(node), failpoint) as is_reached:
            yield
            wait_until(is_reached, f"{node} reaches {failpoint}")
            killed_pid = self.nodes()[node].pid
            self._handle.control("kill", node)

        def is_restored() -> bool:
            nodes = self.nodes()
            return nodes[node].pid != killed_pid and all(status.is_ready for status in nodes.values())

        wait_until(is_restored, f"the cluster serves again after {node} was killed")

    def ledger(self) -> dict[str, Totals]:
        """Return the totals of the merchant's transactions, by the ``transaction_id`` of their payment request.

        Waits until the merchant's balance at its bank equals their sum, and fails if it never does.
        """
        totals: dict[str, Totals] = {}

        def is_balanced() -> bool:
            totals.clear()
            for transaction in self.merchant.history(outcome="committed"):
                total = totals.setdefault(transaction.request_transaction_id, Totals())
                if transaction.kind in ("payment", "capture"):
                    sign = -1 if transaction.direction == "outgoing" else 1
                    total.received_minor += sign * transaction.amount_minor
                elif transaction.kind == "refund":
                    total.refunded_minor += transaction.amount_minor
                if transaction.kind == "authorization":
                    total.reserved_minor += transaction.amount_minor
                elif transaction.kind in ("capture", "void", "expiry"):
                    total.reserved_minor -= transaction.amount_minor + transaction.released_minor
            net_minor = sum(total.received_minor - total.refunded_minor for total in totals.values())
            return [balance.posted_minor for balance in self.merchant.balances().balances] == [net_minor]

        wait_until(is_balanced, "the merchant's balance equals the sum of its transactions")
        return totals


def log_in_to_approve(page: Page) -> None:
    """Log alice in on the approval page, which then shows its button for paying."""
    unfold_logins(page)
    page.get_by_label("User name").fill("alice")
    page.get_by_label("Password").fill("alice123")
    button(page, "Log in").click()
