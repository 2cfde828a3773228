"""Calls that only read, on a real server and engine: their queues, their costs, and revocations meanwhile."""

import asyncio
import re
import time
from contextlib import AsyncExitStack
from dataclasses import replace
from unittest.mock import Mock

import pytest

from interbank.names import Identity, PeerKind
from interbank.v1 import access_pb2, feed_pb2, feed_pb2_grpc, payment_pb2, payment_pb2_grpc
from nodes.common.scheduling.read_schedule import Lane
from nodes.common.scheduling.read_scheduler import LOOKUP, PAGE, ReadScheduler
from nodes.common.tasks import cancel_all
from nodes.gateway.batch import begin_epoch
from nodes.gateway.components import SERVICES
from nodes.rpc.context import Principal
from nodes.rpc.errors import NotFound, Unauthenticated
from nodes.rpc.interceptors.access_control import load_access_rules
from nodes.rpc.interceptors.limits import Limits
from nodes.rpc.interceptors.reads import is_read
from nodes.rpc.server import ServiceRegistry
from tests.support.databases import make_gateway_store
from tests.support.gateway.engine import make_engine
from tests.support.stub_gateway import CODE, StubGateway, fails, pay, retry_delay_ms
from tests.support.timing import until


class Gateway:
    """A token such as "alice:key" belongs to alice until it is in ``revoked``. ``ran`` counts the reads."""

    def __init__(self):
        self.reads, self.revoked, self.ran, self.building_s = ReadScheduler(), set(), 0, 0.0
        self.session_error = None

    def authenticate(self, token, _):
        if token in self.revoked:
            raise Unauthenticated("log in again")
        return Principal(token.partition(":")[0], access_pb2.ROLE_CUSTOMER, token)

    async def _count(self, _):
        self.ran += 1

    async def _list_payments(self, request, context):
        await self.engine.read(self._count)
        time.sleep(self.building_s)  # noqa: ASYNC251 - it stands for work on the loop
        return payment_pb2.ListPaymentsResponse()

    async def _get_payment(self, request, context):
        await self.engine.query(self._count)
        raise NotFound("there is no such payment")

    async def _list_sessions(self, request, context):
        if self.session_error:
            raise self.session_error
        return payment_pb2.ListSessionsResponse()

    async def _watch(self, request, context):
        while True:
            await self.engine.read(self._count)
            yield feed_pb2.WatchEventsResponse()
            await self.may_continue.acquire()

    async def start(self, folder, stack):
        self.engine = await make_engine(await begin_epoch(make_gateway_store(), timeout_ms=1000))
        self.engine.reads, self.may_continue = self.reads, asyncio.Semaphore(0)
        stack.push_async_callback(cancel_all, asyncio.create_task(self.engine.run()))
        methods = {"ListPayments": self._list_payments, "GetPayment": self._get_payment}
        self.stub = StubGateway(
            folder,
            methods | {"ListSessions": self._list_sessions},
            authenticate=self.authenticate,
            reads=self.reads,
        )
        feed = feed_pb2_grpc.FeedServiceServicer()
        feed.WatchEvents = self._watch
        self.server = self.stub.server
        self.server.add(feed_pb2_grpc.add_FeedServiceServicer_to_server, feed)
        await stack.enter_async_context(self.stub)
        self.channel = await stack.enter_async_context(self.stub.channel())

    def call(self, method, token):
        request = getattr(payment_pb2, f"{method}Request")()
        return getattr(payment_pb2_grpc.PaymentServiceStub(self.channel), method)(request, metadata=bearer(token))

    def watch(self, token):
        stub = feed_pb2_grpc.FeedServiceStub(self.channel)
        return stub.WatchEvents(feed_pb2.WatchEventsRequest(), metadata=bearer(token))

    async def block(self, user, kind=PAGE):
        """Occupy all turns of a user's queue, and return a function that ends them."""
        turns = [await self.reads.wait_for_turn(Lane(user, kind.width)) for _ in range(kind.width)]
        return lambda: [self.reads.finish(turn, 0) for turn in turns]

    async def wait_for_queue(self, user, length, kind=PAGE):
        await until(lambda: self.reads.count_waiting(Lane(user, kind.width)) == length)

    async def fill(self, user):
        calls = [self.call("ListPayments", f"{user}:{number % 3}") for number in range(PAGE.depth)]
        await self.wait_for_queue(user, PAGE.depth)
        return calls


def bearer(token):
    return [("authorization", f"Bearer {token}")]


@pytest.fixture
async def gateway(tmp_path):
    async with AsyncExitStack() as stack:
        await (gateway := Gateway()).start(tmp_path, stack)
        yield gateway


async def test_a_full_queue_refuses_the_lists_of_all_credentials_of_its_user_and_nothing_else(gateway):
    unblock = await gateway.block("alice")
    calls = await gateway.fill("alice")
    error = await fails(gateway.call("ListPayments", "alice:another"))
    assert (error.code(), retry_delay_ms(error)) == (CODE.RESOURCE_EXHAUSTED, 500)
    assert "alice already has 64 reads waiting" in error.details()
    assert gateway.server.rejections == {("client/shell", "queued_reads"): 1}
    await gateway.call("ListPayments", "bob")
    await pay(gateway.channel, *bearer("alice:0"))
    assert (await fails(gateway.call("GetPayment", "alice:0"))).code() == CODE.NOT_FOUND
    unblock()
    await asyncio.gather(*calls)


def test_the_full_queues_of_a_user_leave_room_for_payments():
    assert sum(PAGE) + sum(LOOKUP) < Limits().max_concurrent_calls


async def test_cancelled_calls_leave_the_queue_and_read_nothing(gateway):
    unblock = await gateway.block("alice")
    for call in await gateway.fill("alice"):
        call.cancel()
    await gateway.wait_for_queue("alice", 0)
    unblock()
    await gateway.call("ListPayments", "alice")
    assert gateway.ran == 1


async def test_a_stream_that_has_begun_waits_in_a_full_queue(gateway):
    stream = gateway.watch("alice")
    await stream.read()
    unblock = await gateway.block("alice")
    calls = await gateway.fill("alice")
    gateway.may_continue.release()
    await gateway.wait_for_queue("alice", PAGE.depth + 1)
    unblock()
    assert await stream.read() == feed_pb2.WatchEventsResponse()
    await asyncio.gather(*calls)


@pytest.mark.parametrize(
    ("method", "kind"), [("ListPayments", PAGE), ("GetPayment", LOOKUP), ("ListSessions", LOOKUP), ("Watch", PAGE)]
)
@pytest.mark.parametrize("code", [CODE.UNAUTHENTICATED, CODE.PERMISSION_DENIED], ids=["session", "certificate"])
async def test_a_read_that_waits_during_a_revocation_returns_nothing(gateway, method, kind, code):
    unblock = await gateway.block("alice", kind)
    call = gateway.watch("alice").read() if method == "Watch" else gateway.call(method, "alice")
    failure = asyncio.create_task(fails(call))
    await gateway.wait_for_queue("alice", 1, kind)
    if code is CODE.UNAUTHENTICATED:
        gateway.revoked.add("alice")
    else:
        tls = gateway.server.tls
        gateway.server.renew(
            replace(tls, revoked={Identity(tls.identity.cluster, PeerKind.CLIENT, "shell"): 2**160})
        )
    unblock()
    assert (await failure).code() == code


async def test_a_stream_that_sends_nothing_ends_with_its_token(gateway, monkeypatch):
    monkeypatch.setattr("nodes.rpc.interceptors.authentication._TOKEN_CHECK_INTERVAL_S", 0.01)
    stream = gateway.watch("alice")
    await stream.read()
    gateway.revoked.add("alice")
    assert (await fails(stream.read())).code() == CODE.UNAUTHENTICATED


async def test_a_read_that_fails_before_it_uses_the_engine_takes_a_turn(gateway):
    unblock = await gateway.block("alice", LOOKUP)
    gateway.session_error = NotFound("there is no such user")
    failure = asyncio.create_task(fails(gateway.call("ListSessions", "alice")))
    await gateway.wait_for_queue("alice", 1, LOOKUP)
    unblock()
    assert (await failure).code() == CODE.NOT_FOUND


async def test_building_a_response_is_charged_to_its_user(gateway, monkeypatch):
    charges = []
    monkeypatch.setattr(gateway.reads, "charge", lambda lane, cost_s: charges.append((lane.owner, cost_s)))
    gateway.building_s = 0.02
    await gateway.call("ListPayments", "alice:key")
    assert {owner for owner, _ in charges} == {"alice"}
    assert sum(cost_s for _, cost_s in charges) >= gateway.building_s


def test_every_method_of_the_gateway_that_is_named_as_a_read_takes_turns_and_no_payment_does():
    services = ServiceRegistry()
    for add in SERVICES:
        add(Mock(), services)
    methods = load_access_rules(services.names)
    named = set(filter(re.compile(r".*/(Get|List|Search|Read(?!mit)|Find|Watch|Trace|Match)").match, methods))
    # A bank calls the first, and the second can suspend an endpoint.
    assert {method.rpartition("/")[2] for method in named if not is_read(method)} == {
        "GetDecisions",
        "ListEndpoints",
    }
    assert not any(is_read(f"/interbank.v1.PaymentService/{name}") for name in ("Pay", "PayMany", "Logout"))
