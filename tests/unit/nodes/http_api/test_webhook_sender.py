"""The schedule of retries, signatures, and what an attempt waits for."""

import asyncio
import threading
import time
from collections import Counter
from contextlib import aclosing
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from standardwebhooks import Webhook, WebhookVerificationError

from interbank import Unavailable
from interbank.v1 import feed_pb2, payment_pb2
from interbank.v1.webhook_pb2 import CheckEndpointResponse, Endpoint, ListEndpointsResponse
from nodes.common.clock import clock as process_clock
from nodes.common.tasks import cancel_all
from nodes.http_api import webhook_sender
from nodes.http_api.webhook_client import Reply, WebhookClient
from nodes.http_api.webhook_sender import (
    new_delivery,
    new_secret,
    parse_retry_after,
    retry_delay_s,
    signed_headers,
)
from nodes.http_api.webhook_slots import REQUESTS_PER_USER, RequestSlots
from nodes.storage.webhooks import Position, WebhookStore
from tests.support.gateway.fake_connection import FakeConnection
from tests.support.http_api import verified
from tests.support.process_clock import unconfirmed_clock
from tests.support.timing import run_ready_tasks, until
from tests.support.webhooks import receiving

HOUR_S = 3600


@pytest.mark.parametrize(("chance", "factor"), [(0, 1), (1, 1.1)])
def test_retries_begin_with_short_steps_and_go_on_for_three_days(chance, factor):
    delays = []
    while (delay_s := retry_delay_s(sum(delays), None, chance)) is not None:
        delays.append(delay_s)
    expected = [5, 10, 15, 30, 60, 120, 300, 600, 1800, *(hours * HOUR_S for hours in (1, 2, 5, 10, 14, 20, 24))]
    assert delays == pytest.approx([each * factor for each in expected])


@pytest.mark.parametrize(
    ("header", "delay_s"),
    [
        ("120", 120),
        ("Thu, 01 Jan 1970 00:17:40 GMT", 60),
        ("2", 2),
        ("0", 1),
        ("9" * 5000, 24 * HOUR_S),
        *((header, 5) for header in ("", "soon", "nan", "-9", "²", f"1 Jan {'9' * 30} 00:00 GMT")),
    ],
    ids=lambda value: str(value)[:12],
)
def test_retry_after_sets_the_delay_between_a_second_and_a_day(header, delay_s):
    assert retry_delay_s(0, parse_retry_after(header, now=1000), 0) == delay_s


def test_a_receiver_cannot_ask_for_endless_attempts():
    delays = []
    while (delay_s := retry_delay_s(sum(delays), 0, 0)) is not None:
        delays.append(delay_s)
        assert len(delays) < 600


def test_the_previous_secret_signs_until_it_expires():
    now, old, event = time.time(), new_secret(), {"id": "evt_1", "type": "a.b", "data": {"memo": "₹"}}
    endpoint = Endpoint(id="we_1", secret=new_secret(), previous_secret=old, previous_secret_expires_at=now)
    delivery = new_delivery(endpoint.id, event)
    assert Webhook(old).verify(delivery.payload, signed_headers(endpoint, delivery, now - 1)) == event
    assert Webhook(endpoint.secret).verify(delivery.payload, signed_headers(endpoint, delivery, now)) == event
    with pytest.raises(WebhookVerificationError):
        Webhook(old).verify(delivery.payload, signed_headers(endpoint, delivery, now))


@pytest.fixture
async def backlog(tmp_path, monkeypatch):
    """Run a sender with 160 deliveries of mallory and one of bob. Receivers answer once ``answer`` is set."""
    monkeypatch.setattr(webhook_sender, "_RECONNECT_S", 0.01)
    fake = Mock(sent=[], answer=asyncio.Event(), store=WebhookStore(tmp_path / "api.db"))

    async def post(_url, _headers, _body, user):
        fake.sent.append(user)
        await fake.answer.wait()
        return Reply(204)

    fake.post = post
    fake.gateway = gateway = FeedGateway()
    gateway.WatchUserEvents = Mock(side_effect=Unavailable("no feed"))
    gateway.CheckEndpoint = AsyncMock(wraps=gateway.CheckEndpoint)
    async with aclosing(fake.store) as store:
        for number, (user, count) in enumerate([*[("mallory", 16)] * 10, ("bob", 1)]):
            endpoint = gateway.register(str(number), user)
            await store.move(endpoint.id, Position())
            events = ({"id": f"evt_{each}", "type": "a.b", "data": {}} for each in range(count))
            await store.enqueue(endpoint.id, [new_delivery(endpoint.id, each) for each in events], "0")
        async with aclosing(webhook_sender.Sender(store, gateway, fake, Mock())):
            await until(lambda: len(fake.sent) > REQUESTS_PER_USER)
            yield fake


async def test_nothing_is_pruned_before_the_clock_has_been_compared_with_the_gateways():
    store = AsyncMock(
        unimported_endpoints=AsyncMock(return_value=None),
        endpoint_ids=AsyncMock(return_value=[]),
        notices=AsyncMock(return_value={}),
    )
    store.wait_for_notices = asyncio.Event().wait
    async with aclosing(webhook_sender.Sender(store, FeedGateway(), Mock(), Mock())):
        with unconfirmed_clock(error_s=40 * 24 * HOUR_S):
            await run_ready_tasks()
        await until(lambda: store.prune.called)
    assert store.prune.call_args.args[0] < time.time()


async def test_one_users_stalling_endpoints_leave_places_for_others(backlog):
    assert "bob" in backlog.sent


async def test_thirty_stalling_users_leave_slots_for_another_who_also_gets_those_that_become_free():
    slots, held, tasks = RequestSlots(), Counter(), []

    async def stall(user):
        async with slots.hold(user):
            held[user] += 1
            await asyncio.Event().wait()

    for user in [*map(str, range(30)), "bob"]:
        tasks += [asyncio.create_task(stall(user)) for _ in range(150)]
        await run_ready_tasks()
    assert (held["0"], held["29"], held["bob"]) == (128, 8, 8)
    assert held.total() <= 512
    await cancel_all(*tasks[150:-150])
    await run_ready_tasks()
    assert held["bob"] == 128
    await cancel_all(*tasks)


async def test_nothing_is_sent_while_the_gateway_cannot_be_asked(backlog):
    check = backlog.gateway.CheckEndpoint
    check.side_effect, calls = Unavailable("down"), check.call_count
    backlog.answer.set()
    await until(lambda: check.call_count > calls + 200)
    assert len(backlog.sent) == REQUESTS_PER_USER + 1
    check.side_effect = None
    await until(lambda: len(backlog.sent) == 161)


async def test_queued_events_are_not_sent_once_the_gateway_withdraws_the_grant(backlog):
    backlog.gateway.CheckEndpoint.return_value = CheckEndpointResponse(
        endpoint={"id": "we_0", "disabled_reason": "suspended"}
    )
    backlog.answer.set()
    await until(lambda: not [task for task in asyncio.all_tasks() if task.get_coro().__name__ == "_attempt"])
    assert len(backlog.sent) == REQUESTS_PER_USER + 1


class FeedGateway(FakeConnection):
    """A gateway that confirms every grant, and whose feed has one event for each call of `pay`."""

    def __init__(self):
        self.events, self.endpoints = [], {}

    def register(self, url, user="bob"):
        return self.endpoints.setdefault(url, Endpoint(id=url, user=user, url=url, secret=new_secret()))

    def pay(self):
        """Add an event, and return its ID."""
        cursor = str(len(self.events) + 1)
        payment = payment_pb2.Payment(
            kind="TRANSACTION_KIND_PAYMENT",
            outcome="OUTCOME_COMMITTED",
            direction="DIRECTION_INCOMING",
            currency="INR",
        )
        self.events.append(
            feed_pb2.Event(event_id=f"evt_{cursor}", type="payment.committed", payment=payment, cursor=cursor)
        )
        return self.events[-1].event_id

    async def CheckEndpoint(self, request, **_):
        return CheckEndpointResponse(
            endpoint=self.endpoints[request.endpoint_id], resume_after=request.position.cursor
        )

    async def ListEndpoints(self, request, **_):
        return ListEndpointsResponse(endpoints=[] if request.after else self.endpoints.values(), version="1")

    async def RecordProgress(self, request, **_):
        if request.gone:
            self.endpoints[request.gone].disabled_reason = "gone"

    def WatchUserEvents(self, request):
        async def pages(_):
            seen = int(request.after or 0)
            while True:
                if events := self.events[seen:]:
                    seen += len(events)
                    yield feed_pb2.WatchUserEventsResponse(events=events, cursor=str(seen))
                await asyncio.sleep(0.001)

        return Mock(__aiter__=pages)


@pytest.fixture
async def store(tmp_path):
    async with aclosing(WebhookStore(tmp_path / "api.db")) as store:
        yield store


@pytest.mark.slow
async def test_a_slow_endpoint_gets_64_requests_at_a_time_and_holds_up_no_other(store, tmp_path):
    def received(endpoint, receiver):
        return sorted(event["id"] for event in verified({"secret": endpoint.secret}, receiver.file))

    # With the usual timeout, a slow machine would give up on the first requests and send others in their place.
    gateway, client, released = FeedGateway(), WebhookClient(["127.0.0.0/8"], HOUR_S), threading.Event()
    with receiving(tmp_path / "slow") as slow, receiving(tmp_path / "fast") as fast:
        slow.respond = lambda _: (released.wait(), (200, {}))[1]
        slow_endpoint, fast_endpoint = gateway.register(slow.url), gateway.register(fast.url)
        async with aclosing(client), aclosing(webhook_sender.Sender(store, gateway, client, Mock())):
            try:
                ids = [gateway.pay() for _ in range(70)]
                await until(lambda: len(slow.requests()) >= 64)
                ids.append(gateway.pay())
                await until(lambda: len(fast.requests()) >= len(ids))
                assert received(fast_endpoint, fast) == sorted(ids)
                assert len(slow.requests()) == 64
                assert not await store.attempts([slow_endpoint.id], 1)
            finally:
                released.set()
            await until(lambda: len(slow.requests()) >= len(ids))
            assert received(slow_endpoint, slow) == sorted(ids)


@pytest.fixture
async def shop(store, clock, monkeypatch):
    """Return an endpoint with one event, and a function that lets a new sender make the attempt that is due."""
    monkeypatch.setattr(process_clock, "real_s", clock)
    gateway = FeedGateway()
    endpoint = gateway.register("https://shop.example")
    gateway.pay()

    async def attempt(at_s, reply):
        """Return the body and the headers that the shop receives, and the attempt as the shop's log shows it."""

        async def post(*_):
            clock.now_s += 2
            return reply

        clock.now_s, client = at_s, Mock(post=AsyncMock(side_effect=post))
        earlier = await store.attempts([endpoint.id], 1)
        async with aclosing(webhook_sender.Sender(store, gateway, client, Mock())):
            await until(lambda: client.post.called)
            while (newest := await store.attempts([endpoint.id], 1)) == earlier:
                await run_ready_tasks()
        _, headers, body, _ = client.post.call_args.args
        return SimpleNamespace(request=(body, headers), logged=newest[0])

    return SimpleNamespace(endpoint=endpoint, attempt=attempt, gateway=gateway)


async def test_a_shop_accepts_the_signature_of_a_retry_an_hour_later(shop):
    await shop.attempt(time.time() - HOUR_S, Reply(503))
    retry = await shop.attempt(time.time(), Reply(204))
    assert Webhook(shop.endpoint.secret).verify(*retry.request)["id"] == "evt_1"


async def test_retries_slow_down_with_the_age_of_the_event_and_end_after_three_days(shop, store):
    for age_s, delay_s in (0, 5), (100, 60), (HOUR_S, HOUR_S), (70 * HOUR_S, 24 * HOUR_S):
        logged = (await shop.attempt(1000 + age_s, Reply(503))).logged
        assert (logged.attempted_at, logged.duration_ms) == (1000 + age_s, 2000)
        assert delay_s <= logged.next_attempt_at - (logged.attempted_at + 2) <= 1.1 * delay_s
    await shop.attempt(logged.next_attempt_at, Reply(503))
    assert not await store.pending(shop.endpoint.id, 1)


@pytest.mark.parametrize("status", [200, 299, 300, 302, 404, 410, 500, None])
async def test_only_a_2xx_status_ends_a_delivery_and_only_410_disables_the_endpoint(shop, store, status):
    logged = (await shop.attempt(1000, Reply(status))).logged
    assert bool(logged.error) == bool(await store.pending(shop.endpoint.id, 1)) == (status not in (200, 299))
    assert bool(shop.endpoint.disabled_reason) == (status == 410)


@pytest.mark.parametrize(("age_s", "is_kept"), [(7 * 24 * HOUR_S - 60, True), (7 * 24 * HOUR_S + 60, False)])
async def test_the_log_keeps_an_attempt_for_seven_days(shop, store, clock, monkeypatch, age_s, is_kept):
    async def prune_and_tell(before):
        await prune(before)
        pruned.set()

    await shop.attempt(1000, Reply(204))
    clock.now_s, prune, pruned = 1000 + age_s, store.prune, asyncio.Event()
    monkeypatch.setattr(store, "prune", prune_and_tell)
    async with aclosing(webhook_sender.Sender(store, shop.gateway, Mock(), Mock())):
        await until(pruned.is_set)
    assert bool(await store.attempts([shop.endpoint.id], 1)) == is_kept
