"""Starting and stopping a server, its health, and its connections."""

import asyncio
from contextlib import closing

import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from interbank.names import PeerKind
from interbank.tls import dial
from nodes.common.errors import TransientError
from nodes.rpc import server
from nodes.rpc.interceptors.limits import Limits
from nodes.rpc.server import NodeServer
from nodes.telemetry.logs import open_event_log
from tests.support.raw_http2 import END_HEADERS, END_STREAM, HEADERS, ZERO_WINDOW, call_headers, frame, message
from tests.support.stub_gateway import CODE, StubGateway, exchange, fails, login, open_stream, tcp_proxy

SERVING, NOT_SERVING = health_pb2.HealthCheckResponse.SERVING, health_pb2.HealthCheckResponse.NOT_SERVING


async def test_a_second_server_cannot_share_a_port(gateway, monkeypatch):

    monkeypatch.setattr(server, "require_free_address", lambda _: None)
    second = NodeServer(gateway.address, gateway.server.tls, open_event_log(gateway.log, "second"))
    with pytest.raises(TransientError, match=gateway.address):
        await second.start()


async def test_health_is_serving_only_when_the_node_is_ready(gateway):
    async with gateway.channel() as channel:
        stub = health_pb2_grpc.HealthStub(channel)
        assert (await stub.Check(health_pb2.HealthCheckRequest())).status == NOT_SERVING
        gateway.server.set_ready(True)
        assert (await stub.Check(health_pb2.HealthCheckRequest())).status == SERVING


async def test_a_health_watcher_that_does_not_read_blocks_neither_other_watchers_nor_shutdown(gateway):
    with closing(await gateway.raw_connection()) as connection:
        headers = frame(HEADERS, call_headers("/grpc.health.v1.Health/Watch"), flags=END_HEADERS)
        connection.send(ZERO_WINDOW + headers + message(flags=END_STREAM))
        assert await asyncio.to_thread(connection.is_answered)
        gateway.server.set_ready(True)
        async with gateway.channel() as channel, asyncio.timeout(20):
            watch = health_pb2_grpc.HealthStub(channel).Watch(health_pb2.HealthCheckRequest())
            assert (await watch.read()).status == SERVING
            stopping = asyncio.create_task(gateway.server.stop(0.1))
            assert (await watch.read()).status == NOT_SERVING
            await stopping


async def test_shutdown_does_not_wait_for_health_watchers(gateway):
    async with gateway.channel() as channel, asyncio.timeout(20):
        watch = health_pb2_grpc.HealthStub(channel).Watch(health_pb2.HealthCheckRequest())
        await watch.read()
        await gateway.server.stop(60)
        assert await watch.code() is CODE.OK


async def test_a_client_rejects_the_certificate_of_another_node(gateway):
    shell, bank = (
        gateway.authority.tls(PeerKind.CLIENT, "shell"),
        gateway.authority.identity(PeerKind.BANK, "HDFC"),
    )
    async with dial(gateway.address, shell, bank) as channel:
        assert (await fails(login(channel))).code() is CODE.UNAVAILABLE


async def test_calls_beyond_the_streams_of_a_connection_wait_and_none_fails(gateway):
    async def call_repeatedly(channel):
        return [await login(channel).code() for _ in range(2)]

    async with gateway.channel() as channel:
        codes = await asyncio.gather(*(call_repeatedly(channel) for _ in range(120)))
    assert {code for each in codes for code in each} == {CODE.OK}


async def test_an_oversized_request_fails_with_resource_exhausted(tmp_path):
    async with StubGateway(tmp_path, max_message_bytes=1000) as gateway, gateway.channel() as channel:
        for call in (login(channel, user="x" * 1000), exchange(open_stream(channel), 501)):
            assert (await fails(call)).code() is CODE.RESOURCE_EXHAUSTED
        assert not gateway.payments.callers
        await login(channel)


@pytest.mark.parametrize("bulk_services", [(), ("/interbank.v1.PaymentService/",)])
async def test_only_a_bulk_service_accepts_more_than_the_usual_size(tmp_path, bulk_services):
    limits = Limits(request_bytes_max=1000, bulk_services=bulk_services)
    async with StubGateway(tmp_path, limits=limits) as gateway, gateway.channel() as channel:
        for call in (login(channel, user="x" * 1000), exchange(open_stream(channel), 501)):
            if bulk_services:
                await call
            else:
                assert (await fails(call)).code() is CODE.RESOURCE_EXHAUSTED


async def test_a_proxy_in_the_environment_is_not_used(gateway, monkeypatch):
    monkeypatch.setenv("grpc_proxy", "http://127.0.0.1:9")
    async with gateway.channel() as channel:
        await login(channel)


async def test_a_handshake_over_a_slow_network_is_given_time(gateway):
    shell = gateway.authority.tls(PeerKind.CLIENT, "shell")
    async with (
        tcp_proxy(gateway.server.port, delay_s=0.1) as proxy,
        dial(f"127.0.0.1:{proxy.port}", shell, gateway.identity) as channel,
    ):
        await login(channel)
