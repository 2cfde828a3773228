"""The sections about payments: their rate, also beside readers and an open console, and their webhooks."""

import asyncio
import html
import re
import secrets
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, closing, contextmanager, suppress
from functools import partial
from threading import Event
from uuid import uuid7

import grpc
import httpx
import psutil

from interbank import AsyncClient, PaymentOrder, PaymentResult
from interbank.names import Identity, PeerKind
from interbank.tls import dial
from interbank.v1 import payment_pb2 as pb
from interbank.v1 import payment_pb2_grpc
from orchestrator.lab.bench.generator import Samples
from tests.benchmarks.growth.figures import Figure, Settings
from tests.benchmarks.growth.memory import NodeMemory, describe_largest
from tests.benchmarks.growth.shop import (
    MERCHANT,
    MERCHANT_ACCOUNT,
    OPERATOR,
    PASSWORD,
    History,
    Shop,
    customer,
    require,
)
from tests.benchmarks.slices import Slice, System, alternate, median, median_ratio, node_pids

_PAYERS = 4
_BATCH_SIZE = 1024
_READERS = 16
_READ_PAGE_SIZE = 500
_REFUSED_READER_PAUSE_S = 0.1
_ENDPOINT_DELAY_S = 0.1
_WEBHOOKS_PER_S = 300
"""The number of webhooks for each second of measurement that the options ask for."""
_WEBHOOK_TIMEOUT_S = 600.0
_SCREENS = (
    *((OPERATOR, f"/{name}") for name in ("overview", "payments", "settlement", "chaos")),
    (MERCHANT, "/account"),
)


def text_key() -> str:
    """Return a new idempotency key, from which a random payment id derives."""
    return f"order-{secrets.token_hex(8)}"


def _ordered_key() -> str:
    return str(uuid7())


def make_orders(payer: int, size: int, new_key: Callable[[], str] = text_key) -> list[PaymentOrder]:
    """Return payments of a customer to the merchant."""
    account = "@".join(customer(payer))
    return [PaymentOrder(new_key(), account, MERCHANT_ACCOUNT, 100, "INR") for _ in range(size)]


class Payers:
    """Customers who pay the merchant through the client library, in slices. `close` logs them out."""

    def __init__(self, shop: Shop, runner: asyncio.Runner) -> None:
        self._runner, self._clients = runner, AsyncExitStack()
        self._system = System("payers", [*node_pids(shop).values()])
        self._payers = [runner.run(self._log_in(shop, number)) for number in range(_PAYERS)]

    async def _log_in(self, shop: Shop, number: int) -> AsyncClient:
        client = await self._clients.enter_async_context(AsyncClient(shop.address, shop.load_tls()))
        await client.login(customer(number)[0], PASSWORD)
        return client

    def close(self) -> None:
        self._runner.run(self._clients.aclose())

    def in_batches(self, slice_s: float, new_key: Callable[[], str] = text_key) -> Slice:
        """Measure all payers, each with one batch in flight."""

        async def pay(for_s: float) -> Samples:
            samples = Samples()
            await asyncio.gather(
                *(self._pay(number, _BATCH_SIZE, new_key, for_s, samples) for number in range(_PAYERS))
            )
            return samples

        return self._system.measure(lambda for_s: self._runner.run(pay(for_s)), slice_s)

    def singly(self, slice_s: float) -> Slice:
        """Measure one payer at another bank than the merchant's, with one payment in flight."""
        return self._system.measure(
            lambda for_s: self._runner.run(self._pay(1, 1, text_key, for_s, Samples())), slice_s
        )

    def singly_until(self, is_done: Callable[[], bool]) -> float:
        """Pay like `singly`, without a pause until ``is_done()``, and return the payments per second."""
        started_s, count = time.monotonic(), 0
        while not (count and is_done()):
            [result] = self._runner.run(self._payers[1].pay_many(make_orders(1, 1)))
            require(
                isinstance(result, PaymentResult) and result.outcome == "committed", f"a payment ended: {result}"
            )
            count += 1
        return count / (time.monotonic() - started_s)

    async def _pay(
        self, payer: int, size: int, new_key: Callable[[], str], for_s: float, samples: Samples
    ) -> Samples:
        end_s = time.monotonic() + for_s
        while (sent_s := time.monotonic()) < end_s:
            for result in await self._payers[payer].pay_many(make_orders(payer, size, new_key)):
                samples.record(result.outcome if isinstance(result, PaymentResult) else str(result), sent_s)
        return samples


@contextmanager
def log_in_payers(shop: Shop, runner: asyncio.Runner) -> Iterator[Payers]:
    payers = Payers(shop, runner)
    try:
        yield payers
    finally:
        payers.close()


def measure_rate(histories: Sequence[History], settings: Settings) -> Iterator[Figure]:
    """Let the clusters of all sizes take turns with batches of 1,024."""
    with ExitStack() as stack:
        runner = stack.enter_context(asyncio.Runner())
        shops = {history.payments: stack.enter_context(history.serving()) for history in histories}
        memory = {size: NodeMemory(shop) for size, shop in shops.items()}
        payers = {size: stack.enter_context(log_in_payers(shop, runner)) for size, shop in shops.items()}
        for keys, new_key, target in (("time-ordered IDs", _ordered_key, 0.9), ("text keys", text_key, None)):
            contestants = {
                str(size): partial(own.in_batches, settings.slice_s, new_key) for size, own in payers.items()
            }
            alternate(contestants, 1)
            slices = alternate(contestants, settings.rounds)
            for size in shops:
                yield Figure(
                    f"Payment rate with {keys} (payments/s)", size, median(slices[str(size)]).payments_per_s
                )
            for size in sorted(shops)[1:]:
                ratio = median_ratio(slices[str(size)], slices[str(min(shops))]).payments_per_s
                yield Figure(
                    f"Payment rate with {keys}, relative to the smallest history", size, ratio, at_least=target
                )
        for size, nodes in memory.items():
            peaks_mb = nodes.peaks_mb()
            title = "Peak memory of the largest process under that load (MB)"
            yield Figure(title, size, max(peaks_mb.values()), describe_largest(peaks_mb), at_most=300)


# -- beside readers -------------------------------------------------------------------


class Readers:
    """Callers who page through their histories without a pause. They do not decode the pages, to spare the CPU."""

    def __init__(self, stub: payment_pb2_grpc.PaymentServiceAsyncStub, tokens: Sequence[str]) -> None:
        self.pages = 0
        self._stub, self._tokens = stub, tokens
        self._is_reading = False
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        self._is_reading = True
        self._tasks = [asyncio.create_task(self._read(token)) for token in self._tokens]

    async def stop(self) -> None:
        self._is_reading = False
        await asyncio.gather(*self._tasks)

    def beside(self, runner: asyncio.Runner, measure: Callable[[], Slice]) -> Slice:
        """Read during a measurement whose payers use the same ``runner``."""
        runner.run(self.start())
        try:
            return measure()
        finally:
            runner.run(self.stop())

    async def _read(self, token: str) -> None:
        request = pb.ListPaymentsRequest(page_size=_READ_PAGE_SIZE)
        while self._is_reading:
            try:
                page = await self._stub.ListPayments(request, metadata=[("authorization", f"Bearer {token}")])
            except grpc.aio.AioRpcError as error:
                if error.code() is not grpc.StatusCode.RESOURCE_EXHAUSTED:
                    raise
                await asyncio.sleep(_REFUSED_READER_PAUSE_S)
            else:
                require(page.payments, "a reader got an empty page")
                request.page_token = page.next_page_token
                self.pages += 1


async def log_in_readers(shop: Shop, users: Sequence[str], channels: AsyncExitStack) -> Readers:
    tls = shop.load_tls()
    channel = dial(shop.address, tls, Identity(tls.identity.cluster, PeerKind.GATEWAY))
    stub = payment_pb2_grpc.PaymentServiceStub(await channels.enter_async_context(channel))
    logins = {
        user: await stub.Login(pb.LoginRequest(user=user, password=PASSWORD), wait_for_ready=True)
        for user in set(users)
    }
    return Readers(stub, [logins[user].token for user in users])


def measure_readers(history: History, settings: Settings) -> Iterator[Figure]:
    """Compare the rate of one payer beside 16 readers of histories with the rate beside none."""
    others = [customer(_PAYERS + number)[0] for number in range(_READERS - 1)]
    groups = {"as one merchant": [MERCHANT] * _READERS, "as 16 users": [MERCHANT, *others]}
    with (
        history.serving() as shop,
        asyncio.Runner() as runner,
        log_in_payers(shop, runner) as payers,
        ExitStack() as stack,
    ):
        channels = AsyncExitStack()
        stack.callback(lambda: runner.run(channels.aclose()))
        readers = {name: runner.run(log_in_readers(shop, users, channels)) for name, users in groups.items()}
        pay = partial(payers.singly, settings.slice_s)
        contestants = {name: partial(group.beside, runner, pay) for name, group in readers.items()}
        pay()
        slices = alternate({"none": pay, **contestants}, settings.rounds)
    yield Figure(
        "Payment rate of a single payer (payments/s)", history.payments, median(slices["none"]).payments_per_s
    )
    for name, group in readers.items():
        ratio = median_ratio(slices[name], slices["none"]).payments_per_s
        note = f"The readers fetched {group.pages / settings.rounds:,.0f} pages per round."
        title = f"Single payer's rate with 16 readers logged in {name}, relative to no readers"
        yield Figure(title, history.payments, ratio, note, at_least=0.6)


# -- beside the console ---------------------------------------------------------------


@contextmanager
def _open_screens(browsers: Mapping[str, httpx.Client]) -> Iterator[None]:
    """Load five screens, and read their live streams as a browser would."""
    is_closed = Event()

    def follow(response: httpx.Response) -> None:
        require(
            any(is_closed.is_set() for _ in response.iter_bytes()), f"the stream {response.url.path} has ended"
        )

    with ExitStack() as streams, ThreadPoolExecutor(2 * len(_SCREENS)) as threads:
        try:
            readers = [
                threads.submit(
                    follow, streams.enter_context(browser.stream("GET", html.unescape(url))).raise_for_status()
                )
                for browser, path in ((browsers[user], path) for user, path in _SCREENS)
                for url in re.findall(r'hx-sse:connect="([^"]+)"', browser.get(path).raise_for_status().text)
            ]
            require(readers, "no screen has a live stream")
            yield
        finally:
            is_closed.set()
    for reader in readers:
        reader.result()


def measure_open_console(history: History, settings: Settings) -> Iterator[Figure]:
    """Compare the rate beside five open screens with the rate while the console's process is suspended."""
    with (
        history.serving() as shop,
        asyncio.Runner() as runner,
        log_in_payers(shop, runner) as payers,
        ExitStack() as stack,
    ):
        browsers = {user: stack.enter_context(shop.browser(user)) for user in (OPERATOR, MERCHANT)}
        console, measure = psutil.Process(node_pids(shop)["console"]), partial(payers.in_batches, settings.slice_s)

        def without() -> Slice:
            console.suspend()
            try:
                return measure()
            finally:
                console.resume()

        with _open_screens(browsers):
            measure()
            slices: dict[str, list[Slice]] = alternate({"with": measure, "without": without}, settings.rounds)
    ratio = median_ratio(slices["with"], slices["without"]).payments_per_s
    title = "Payment rate with five console screens open, relative to no console"
    yield Figure(title, history.payments, ratio, at_least=0.9)


# -- webhooks -------------------------------------------------------------------------


class _Endpoint:
    """An HTTP server that takes 100 ms for each request, and keeps its connections open."""

    def __init__(self, expected: int) -> None:
        self.answered_at_s: dict[bytes, float] = {}
        """By the webhook's id, so that a repeated delivery does not count."""
        self.is_complete = asyncio.Event()
        self._expected = expected

    async def handle(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(asyncio.IncompleteReadError, ConnectionError, asyncio.CancelledError):
            while head := await reader.readuntil(b"\r\n\r\n"):
                headers = {name.lower(): value for name, value in re.findall(rb"\r\n([\w-]+): *([^\r]*)", head)}
                await reader.readexactly(int(headers[b"content-length"]))
                await asyncio.sleep(_ENDPOINT_DELAY_S)
                writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")
                self.answered_at_s.setdefault(headers[b"webhook-id"], time.monotonic())
                if len(self.answered_at_s) >= self._expected:
                    self.is_complete.set()


def measure_webhooks(history: History, settings: Settings) -> Iterator[Figure]:
    """Deliver the events of a burst of payments to one endpoint."""
    events = round(_WEBHOOKS_PER_S * settings.rounds * settings.slice_s)

    def pay(shop: Shop, port: int) -> None:
        with shop.api(MERCHANT) as api:
            body = {"url": f"http://127.0.0.1:{port}/", "event_types": ["payment.committed"]}
            api.post("/webhook_endpoints", json=body).raise_for_status()
        with shop.connect(customer(1)[0], retry=True) as client:
            client.pay_many(make_orders(1, events))

    async def receive(shop: Shop) -> list[float]:
        endpoint = _Endpoint(events)
        with closing(await asyncio.start_server(endpoint.handle, "127.0.0.1", 0)) as server:
            await asyncio.to_thread(pay, shop, server.sockets[0].getsockname()[1])
            with suppress(TimeoutError):
                await asyncio.wait_for(endpoint.is_complete.wait(), _WEBHOOK_TIMEOUT_S)
        return [*endpoint.answered_at_s.values()]

    with history.serving() as shop:
        times_s = asyncio.run(receive(shop))
    require(len(times_s) == events, f"{len(times_s):,} webhooks arrived for {events:,} payments")
    rate = events / (times_s[-1] - times_s[0] + _ENDPOINT_DELAY_S)
    title = "Webhook rate to one endpoint that responds in 100 ms (webhooks/s)"
    yield Figure(title, history.payments, rate, at_least=240)
