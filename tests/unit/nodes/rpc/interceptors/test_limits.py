"""The concurrency limit and the rate limit of each client identity."""

import asyncio
from types import SimpleNamespace

import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from interbank.names import Identity, PeerKind
from nodes.rpc.context import Caller, Principal
from nodes.rpc.errors import ResourceExhausted
from nodes.rpc.interceptors.limits import ConcurrencyLimit, Limits, LimitsInterceptor, admit_items
from tests.support.credentials import CLUSTER
from tests.support.stub_gateway import CODE, StubGateway, exchange, fails, login, open_stream, retry_delay_ms


async def test_a_client_over_its_concurrency_limit_is_rejected_and_others_are_not(tmp_path):
    async with StubGateway(tmp_path, limits=Limits(max_concurrent_calls=2)) as gateway:
        async with gateway.channel() as channel, gateway.channel(name="other") as other:
            streams = [open_stream(channel), open_stream(channel)]
            await asyncio.gather(*map(exchange, streams))
            # A second certificate of the same identity shares the limit.
            async with gateway.channel() as renewed:
                error = await fails(login(renewed))
            assert (error.code(), retry_delay_ms(error)) == (CODE.RESOURCE_EXHAUSTED, 500)
            await login(other)
            streams[0].cancel()
            await gateway.lines("stream_closed")
            await login(channel)
        assert gateway.server.rejections == {("client/shell", "max_concurrent_calls"): 1}


@pytest.mark.parametrize(
    ("kind", "name"), [(PeerKind.OPERATOR, ""), (PeerKind.BANK, "HDFC"), (PeerKind.GATEWAY, "")]
)
async def test_nodes_and_operators_have_no_limits(tmp_path, kind, name):
    limits = Limits(max_concurrent_calls=1, rate_limit=1)
    async with StubGateway(tmp_path, limits=limits) as gateway, gateway.channel(kind, name) as channel:
        watches = [health_pb2_grpc.HealthStub(channel).Watch(health_pb2.HealthCheckRequest()) for _ in range(5)]
        await asyncio.gather(*(watch.read() for watch in watches))


async def test_a_queued_method_holds_no_concurrency_slot_but_counts_towards_the_rate(clock):
    interceptor = LimitsInterceptor(Limits(1, rate_limit=2, queued_methods=frozenset({"Login"})), clock)
    caller = Caller(Identity(CLUSTER, PeerKind.CLIENT, "shell"), "", None)
    waiting = SimpleNamespace(authenticated_caller=caller, method="Login")
    await interceptor.intercept(waiting, lambda _: admit(interceptor))
    with pytest.raises(ResourceExhausted):
        await admit(interceptor, method="Login")


async def admit(interceptor, name="shell", method="Pay", items=0, principal=None, kind=PeerKind.CLIENT):
    async def proceed(_):
        return admit_items(items)

    caller = Caller(Identity(CLUSTER, kind, name), "", principal)
    return await interceptor.intercept(SimpleNamespace(authenticated_caller=caller, method=method), proceed)


async def test_a_batch_is_admitted_only_as_far_as_the_rate_limit_allows(clock):
    interceptor = LimitsInterceptor(Limits(rate_limit=10), clock)
    admitted, error = await admit(interceptor, items=1000)
    assert (admitted, error.retry_after_s) == (9, 1.0)
    assert interceptor.rejections == {("client/shell", "rate_limit"): 991}
    clock.now_s += error.retry_after_s
    assert await admit(interceptor, items=9) == (9, None)


async def test_each_user_of_the_console_has_a_quota_of_their_own(clock):
    interceptor = LimitsInterceptor(Limits(rate_limit=1), clock)
    await admit(interceptor, "console", principal=Principal("bob", 1, "first"))
    with pytest.raises(ResourceExhausted):
        await admit(interceptor, "console", principal=Principal("bob", 1, "second"))
    await admit(interceptor, "console", principal=Principal("alice", 1, "third"))


async def test_each_api_key_has_one_quota_with_or_without_a_certificate(clock):
    interceptor = LimitsInterceptor(Limits(rate_limit=1), clock)
    first, second = (Principal("bob", 1, key_id, scopes=(1,)) for key_id in ("key_1", "key_2"))
    await admit(interceptor, principal=first)
    with pytest.raises(ResourceExhausted, match="the API key key_1 has exceeded"):
        await admit(interceptor, "", principal=first, kind=PeerKind.API)
    await admit(interceptor, "", principal=second, kind=PeerKind.API)


async def test_an_exempt_method_is_served_when_the_quota_is_used_up(clock):
    interceptor = LimitsInterceptor(Limits(rate_limit=1, exempt_methods=frozenset({"Logout"})), clock)
    await admit(interceptor)
    await admit(interceptor, method="Logout")


async def test_the_rate_limit_allows_a_burst_and_then_its_rate(clock):
    interceptor = LimitsInterceptor(Limits(rate_limit=4), clock)
    for admitted in (4, 1, 1):
        for _ in range(admitted):
            await admit(interceptor)
        with pytest.raises(ResourceExhausted) as caught:
            await admit(interceptor)
        assert caught.value.retry_after_s == 0.25
        clock.now_s += 0.25
    await admit(interceptor, "other")


async def test_there_is_no_rate_limit_by_default(clock):
    interceptor = LimitsInterceptor(Limits(), clock)
    for _ in range(2000):
        await admit(interceptor)


def test_a_concurrency_limit_can_also_bound_the_total():
    limit = ConcurrencyLimit("logins", per_identity=2, total=2)
    with limit.hold("a"), limit.hold("b"), pytest.raises(ResourceExhausted, match="this node has too many logins"):
        limit.acquire("c")
    limit.acquire("c")


@pytest.mark.slow
def test_visitors_of_the_console_have_a_quota_for_each_address_and_a_refusal_keeps_no_slot(clock):
    interceptor = LimitsInterceptor(Limits(1, rate_limit=1), clock)
    console = Caller(Identity(CLUSTER, PeerKind.CLIENT, "console"), "", None)

    def visit(host):
        context = SimpleNamespace(peer=lambda: f"ipv6:%5B{host}%5D:1")
        interceptor.release(
            interceptor.acquire(SimpleNamespace(authenticated_caller=console, method="", context=context))
        )

    for _ in range(2):
        visit("2001:db8:1::1")
        visit("2001:db8:2::1")
        with pytest.raises(ResourceExhausted):
            visit("2001:db8:1::2")
        clock.now_s += 1
