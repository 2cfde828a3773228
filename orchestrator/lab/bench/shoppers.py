"""Simulated customers who complete whole checkouts, as a load for `cluster bench`.

In each checkout, a shop creates a payment request through the HTTP API. A new phone browser then opens the link,
logs in, approves, and loads the receipt. Finally, the shop looks up the result. Nothing is retried, so every error
that a customer would see is counted. A customer with a passkey logs in and approves with one prompt.

At a stall, there is no payment request. The customer scans the stall's printed code, types an amount, and pays
with a passkey. The phone has been there on an earlier day, so it has no session, but it has a cache.
"""

import asyncio
import itertools
import re
import ssl
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from http import HTTPStatus
from ipaddress import IPv4Address
from typing import Any
from urllib.parse import urlsplit
from uuid import uuid4

import httpx

from nodes.common.errors import CommandError
from nodes.common.platform import IS_LINUX, raise_descriptor_limit
from nodes.common.tasks import cancel_all
from orchestrator.lab.bench.generator import Samples
from orchestrator.lab.harness.authenticator import Authenticator
from orchestrator.lab.harness.cluster import ClusterHandle
from orchestrator.lab.harness.workload import COMMITTED

SHOP = "shop"
_SHOP_CONNECTIONS = 16
_TIMEOUT_S = 60.0
_LIMITS = httpx.Limits(keepalive_expiry=4.5)
"""The servers close a connection after five idle seconds. Unlike a browser, httpx fails if it loses that race."""
_STATUS_S = 4.0
"""The shortest time between two requests of an open page for its status: ``STATUS_MS`` in approval.js."""


@dataclass(frozen=True, slots=True)
class CheckoutStyle:
    """How the customers behave."""

    is_crowd: bool = False
    """Whether each customer pays only once, instead of repeatedly for a given time."""
    shares_address: bool = False
    """Whether all customers have the same IP address. This is always the case on systems other than Linux."""
    uses_passkeys: bool = False
    is_at_stall: bool = False
    """Whether the customers pay a printed code instead of a payment request. This requires passkeys."""
    waiting_pages: int = 0
    """The number of additional approval pages that stay open and unpaid."""


class Browser(httpx.AsyncClient):
    """A browser with its own connections and cookies. ``cache`` has the headers of each static file, by URL."""

    def __init__(
        self,
        origin: str,
        address: str,
        tls: ssl.SSLContext,
        passkey: Authenticator | None,
        cache: dict[str, httpx.Headers],
    ) -> None:
        transport = httpx.AsyncHTTPTransport(tls, limits=_LIMITS, local_address=address)
        super().__init__(base_url=origin, transport=transport, timeout=_TIMEOUT_S, follow_redirects=True)
        self.headers.update({"Accept": "text/html", "Origin": origin})
        self._passkey, self._csrf_token, self._cache, self._fresh = passkey, "", cache, set[str]()

    async def visit(self, path: str, state: str = "", **form: str) -> httpx.Response:
        """Load a page with its static files, or submit a form. An approval page must then be in ``state``."""
        data = form | {"csrf_token": self._csrf_token} if form else None
        response = await self.request("POST" if form else "GET", path, data=data)
        if response.status_code == HTTPStatus.PRECONDITION_REQUIRED and self._passkey:
            prompt = response.json()
            if prompt["ceremony"] == "create":
                headers = {"X-Passkey-Created": self._passkey.create(prompt["options"])}
            else:
                headers = {"X-Passkey-Credential": self._passkey.sign(prompt["options"])}
            response = await self.post(path, data=data, headers=headers)
        page = response.raise_for_status().text
        if state and f'data-state="{state}"' not in page:
            raise CommandError(f"the {state} page did not appear")
        if token := re.search(r'name="csrf_token" value="([^"]+)"', page):
            self._csrf_token = token[1]
        for file in set(re.findall(r'"(/static/[^"]+)"', page)) - self._fresh:
            await self._load_file(file)
        return response

    async def _load_file(self, url: str) -> None:
        cached = self._cache.get(url, httpx.Headers())
        if "immutable" not in cached.get("cache-control", ""):
            response = await self.get(url, headers={"If-None-Match": cached["etag"]} if "etag" in cached else {})
            if response.status_code != HTTPStatus.NOT_MODIFIED:
                cached = self._cache[url] = response.raise_for_status().headers
        if "no-store" not in cached["cache-control"]:
            self._fresh.add(url)


@contextmanager
def _step(name: str) -> Iterator[None]:
    """Raise an HTTP error as `CommandError`, without its URL, so that equal failures can be counted."""
    try:
        yield
    except httpx.HTTPStatusError as error:
        raise CommandError(f"cannot {name}: status {error.response.status_code}") from error
    except httpx.HTTPError as error:
        raise CommandError(f"cannot {name}: {error!r}") from error


class Shoppers:
    """The first ``count`` users ``payer-N`` of a running cluster, who buy from the merchant `SHOP`."""

    def __init__(self, cluster: ClusterHandle, count: int, style: CheckoutStyle) -> None:
        raise_descriptor_limit(2 * count + style.waiting_pages + 1024)
        self._count, self._style, self._password = count, style, cluster.password
        banks, nodes = list(cluster.config.banks), cluster.nodes()
        self.payer_bank, self.shop_account = banks[0], f"{SHOP}@{banks[-1]}"
        self._cache: dict[str, httpx.Headers] = {}
        self._amounts = itertools.count(1)  # A repeated amount would cause a warning about a duplicate.
        self._origin = f"http://{nodes['console'].address}"
        self._tls = ssl.create_default_context(cafile=cluster.folder.ca_certificate)
        self._passkeys = {number: Authenticator(self._origin) for number in range(count) if style.uses_passkeys}
        with cluster.connect(SHOP) as client:
            key = client.create_api_key("bench", "requests", password=cluster.password)
        self._shop = httpx.AsyncClient(
            base_url=f"https://{nodes['api'].address}/v1",
            headers={"Authorization": f"Bearer {key.secret}"},
            transport=httpx.AsyncHTTPTransport(self._tls, limits=_LIMITS),
            timeout=_TIMEOUT_S,
        )
        self._shop_turns = asyncio.Semaphore(_SHOP_CONNECTIONS)

    @asynccontextmanager
    async def prepared(self, samples: Samples) -> AsyncIterator[None]:
        """Register the passkeys, warm up with one checkout, and keep the waiting pages open during the block.

        The checkout, and any failure of a waiting page, is recorded in ``samples``. Raises `CommandError`.
        """
        async with self._shop:
            for number in self._passkeys:
                async with self._open_browser(number) as browser:
                    with _step("add a passkey"):
                        await browser.visit("/login?next=/security", **self._credentials(number))
                        await browser.visit("/security/passkeys", name="phone", password=self._password)
            await self._keep_buying(0, 0, samples)
            requests = await asyncio.gather(*(self._create_request() for _ in range(self._style.waiting_pages)))
            pages = []
            try:
                for number, request in enumerate(requests, self._count):
                    pages.append(asyncio.create_task(self._wait(number, request["url"], samples)))
                    await asyncio.sleep(_STATUS_S / len(requests))
                yield
            finally:
                await cancel_all(*pages)

    async def buy(self, for_s: float, samples: Samples) -> None:
        """Let all customers start checkouts for ``for_s`` seconds, or once in a crowd, and wait for the last."""
        until_s = 0 if self._style.is_crowd else time.monotonic() + for_s
        await asyncio.gather(*(self._keep_buying(number, until_s, samples) for number in range(self._count)))

    async def approve_with_passkey(self, browser: Browser, path: str) -> None:
        """Pay the payment request whose page is open at ``path``."""
        await browser.visit(f"{path}/passkey", "receipt", memo="")

    async def pay_at_stall(self, browser: Browser, amount: str) -> None:
        """Open the shop's printed code, and pay ``amount``, which is in major units."""
        browser.headers["Sec-Fetch-Site"] = "none"  # A camera opens the page, so the login opens the wallet too.
        page = await browser.visit(f"/to/{self.shop_account}", "login")
        browser.headers["Sec-Fetch-Site"] = "same-origin"
        [action] = re.findall(r'action="(/pay/[^"]+/passkey[^"]*)"', page.text)
        await browser.visit(action, "receipt", amount=amount)

    async def _keep_buying(self, number: int, until_s: float, samples: Samples) -> None:
        while True:
            started_s = time.monotonic()
            try:
                await (self._visit_stall if self._style.is_at_stall else self._check_out)(number)
                samples.record(COMMITTED, started_s)
            except CommandError as error:
                samples.record(f"failed: {error}", started_s)
            if time.monotonic() >= until_s:
                return

    async def _visit_stall(self, number: int) -> None:
        async with self._open_browser(number) as browser:
            with _step("pay at the stall"):
                await self.pay_at_stall(browser, str(next(self._amounts)))

    async def _check_out(self, number: int) -> None:
        request = await self._create_request()
        path = urlsplit(request["url"]).path
        async with self._open_browser(number) as browser:
            with _step("open the page"):
                await browser.visit(path, "login")
            if self._passkeys:
                with _step("pay with a passkey"):
                    await self.approve_with_passkey(browser, path)
            else:
                with _step("log in"):
                    await browser.visit(f"{path}/login", "form", **self._credentials(number))
                with _step("approve"):
                    await browser.visit(path, "receipt", bank=self.payer_bank)
        if (await self._call_api("GET", f"/payment_requests/{request['id']}"))["status"] != "paid":
            raise CommandError("the shop does not see the payment")

    async def _wait(self, number: int, url: str, samples: Samples) -> None:
        async with self._open_browser(number) as browser:
            while True:
                asked_s = time.monotonic()
                try:
                    with _step("keep a waiting page current"):
                        await browser.visit(f"{url}/status?wait=true")
                except CommandError as error:
                    samples.record(f"failed: {error}", asked_s)
                await asyncio.sleep(asked_s + _STATUS_S - time.monotonic())

    async def _create_request(self) -> Any:
        order = {"amount_minor": "100", "description": "Ticket", "payee_account": self.shop_account}
        headers = {"Idempotency-Key": str(uuid4())}
        return await self._call_api("POST", "/payment_requests", json=order, headers=headers)

    async def _call_api(self, method: str, path: str, **options: Any) -> Any:
        async with self._shop_turns:
            with _step(f"{method} a payment request"):
                return (await self._shop.request(method, path, **options)).raise_for_status().json()

    def _credentials(self, number: int) -> dict[str, str]:
        return {"user": f"payer-{number}", "password": self._password}

    def _open_browser(self, number: int) -> Browser:
        address = IPv4Address("127.0.0.1") + (number if IS_LINUX and not self._style.shares_address else 0)
        cache = self._cache if self._style.is_at_stall else {}
        return Browser(self._origin, str(address), self._tls, self._passkeys.get(number), cache)
