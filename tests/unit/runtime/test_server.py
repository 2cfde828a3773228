"""A server over real TLS on loopback: who is admitted, and when it refuses to start."""

import asyncio
import socket
import ssl
import time
from contextlib import AsyncExitStack, closing
from dataclasses import replace
from pathlib import Path

import grpc
import pytest
from google.protobuf import descriptor_pb2, descriptor_pool
from grpc._cython import cygrpc
from grpc_health.v1 import health_pb2, health_pb2_grpc

from interbank.names import Identity, PeerKind
from interbank.tls import dial
from interbank.v1 import access_pb2, payment_pb2, payment_pb2_grpc
from nodes.common.errors import ConfigError, TransientError
from nodes.common.ports import find_free_address
from nodes.rpc import server
from nodes.rpc.access import Gatekeeper
from nodes.rpc.errors import RpcError
from nodes.rpc.server import NodeServer
from nodes.security import tls
from nodes.security.tls import read_peer
from nodes.telemetry.logs import open_event_log
from tests.integration.security.raw_http2 import (
    DATA,
    END_HEADERS,
    END_STREAM,
    HEADERS,
    TAKE_NOTHING,
    RawConnection,
    call_headers,
    frame,
)
from tests.support.authority import CLUSTER, Authority
from tests.support.dead_line import way_to
from tests.unit.runtime.served import CODE, LOGGED_IN, Payments, Served, fails, login, pay

UNRULED = "interbank.test.Unruled"


async def test_a_method_knows_its_caller(served):
    tls = served.authority.tls(PeerKind.CLIENT, "shell")
    async with served.dial(tls) as channel:
        await login(channel, user="alice")
    [caller] = served.payments.entered
    assert caller.identity == tls.identity
    assert caller.thumbprint == tls.thumbprint
    assert caller.principal is None


@pytest.mark.parametrize(
    "metadata",
    [
        [],
        [("authorization", "good")],
        [("authorization", "Basic good")],
        [("authorization", "Bearer bad")],
        [("authorization", "Bearer good"), ("authorization", "Bearer good")],
    ],
)
async def test_a_call_needs_exactly_one_valid_token(served, metadata):
    async with served.client() as channel:
        assert (await fails(pay(channel, *metadata))).code() is CODE.UNAUTHENTICATED
        assert not served.payments.entered
        await pay(channel, LOGGED_IN)
    assert served.payments.entered[0].login.user == "alice"


async def test_a_role_that_may_not_call_is_refused_with_a_clear_message(served, monkeypatch):
    monkeypatch.setattr(served, "role", access_pb2.ROLE_OPERATOR)
    async with served.client() as channel:
        refused = await fails(pay(channel, LOGGED_IN))
    assert refused.code() is CODE.PERMISSION_DENIED
    assert refused.details() == "Pay needs the role customer; alice has the role operator"


def add_unruled(_, server):
    """Register a service with one method and no access rule, as generated code would."""
    methods = {"Do": grpc.unary_unary_rpc_method_handler(lambda request, context: request)}
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(UNRULED, methods),))
    server.add_registered_method_handlers(UNRULED, methods)


@pytest.fixture(scope="session", autouse=True)
def unruled_service():
    file = descriptor_pb2.FileDescriptorProto(name="unruled.proto", package="interbank.test", syntax="proto3")
    file.message_type.add(name="Nothing")
    method = {"name": "Do", "input_type": ".interbank.test.Nothing", "output_type": ".interbank.test.Nothing"}
    file.service.add(name="Unruled").method.add(**method)
    descriptor_pool.Default().Add(file)


async def test_a_server_with_an_rpc_that_has_no_access_rule_does_not_start(served):
    unruled = second_server(served, 0)
    unruled.add(add_unruled, None)
    with pytest.raises(ConfigError, match="/Do has no access rule"):
        await unruled.start()
    assert unruled.port == 0


@pytest.mark.parametrize("kind", [PeerKind.CLIENT, PeerKind.OPERATOR, PeerKind.BANK, PeerKind.GATEWAY])
def test_a_method_without_an_access_rule_admits_nobody(kind):
    uri = Identity(CLUSTER, kind, {PeerKind.CLIENT: "shell", PeerKind.BANK: "HDFC"}.get(kind, "")).uri
    peer = read_peer({"peer_spiffe_id": [uri.encode()]})
    with pytest.raises(RpcError) as refused:
        Gatekeeper(CLUSTER, {}, None).admit("/interbank.v1.PaymentService/Pay", peer, ())
    assert refused.value.code is CODE.PERMISSION_DENIED


async def test_a_server_that_cannot_check_logins_does_not_serve_rpcs_that_need_one(tmp_path):
    authority = Authority(tmp_path)
    log = open_event_log(tmp_path / "x.log", "x")
    unable = NodeServer("localhost:0", authority.tls(PeerKind.GATEWAY), log)
    unable.add(payment_pb2_grpc.add_PaymentServiceServicer_to_server, Payments())
    with pytest.raises(ConfigError):
        await unable.start()


def second_server(served, port):
    log = open_event_log(served.log, "second")
    tls = served.authority.tls(PeerKind.GATEWAY)
    return NodeServer(f"localhost:{port}", tls, log, authenticate=served.authenticate)


async def test_a_second_server_on_a_port_that_was_free_a_moment_ago_is_refused(served, monkeypatch):
    async def find_it_free(listen):
        return listen.replace("localhost", "127.0.0.1")

    monkeypatch.setattr(server, "find_free_address", find_it_free)
    with pytest.raises(TransientError, match=f"localhost:{served.server.port}"):
        await second_server(served, served.server.port).start()


async def test_a_port_that_is_taken_at_one_address_of_its_host_is_refused(served):
    with closing(socket.create_server(("127.0.0.1", 0))) as taken, pytest.raises(TransientError):
        await second_server(served, taken.getsockname()[1]).start()


async def test_health_says_serving_only_when_ready(served):
    async with served.client() as channel:
        stub = health_pb2_grpc.HealthStub(channel)
        states = [(await stub.Check(health_pb2.HealthCheckRequest(), timeout=5)).status]
        served.server.set_ready(True)
        states.append((await stub.Check(health_pb2.HealthCheckRequest(), timeout=5)).status)
    assert states == [health_pb2.HealthCheckResponse.NOT_SERVING, health_pb2.HealthCheckResponse.SERVING]


async def test_a_health_watcher_that_reads_nothing_blocks_neither_other_watchers_nor_the_end(served):
    line = await asyncio.to_thread(watch_without_reading, served)
    with closing(line):
        async with asyncio.timeout(10):
            served.server.set_ready(True)
            async with served.client() as channel:
                watching = health_pb2_grpc.HealthStub(channel).Watch(health_pb2.HealthCheckRequest())
                assert (await watching.read()).status == health_pb2.HealthCheckResponse.SERVING
                stopping = asyncio.create_task(served.server.stop(0.1))
                assert (await watching.read()).status == health_pb2.HealthCheckResponse.NOT_SERVING
                await stopping


async def test_a_node_that_stops_does_not_wait_for_health_watchers(served):
    async with served.client() as channel, asyncio.timeout(20):
        watching = health_pb2_grpc.HealthStub(channel).Watch(health_pb2.HealthCheckRequest())
        await watching.read()
        await served.server.stop(60)
        assert await watching.code() is CODE.OK


def watch_without_reading(served):
    """Watch the node's health without accepting a byte of the response; return once that has begun."""
    files = served.authority.leaf(served.authority.identity(PeerKind.CLIENT, "shell"), file_name="watcher")
    context = ssl.create_default_context(cafile=files.ca)
    context.check_hostname = False
    context.load_cert_chain(files.certificate, files.key)
    context.set_alpn_protocols(["h2"])
    line = RawConnection(context.wrap_socket(socket.create_connection(("localhost", served.server.port))))
    line.send(TAKE_NOTHING)
    line.send(frame(HEADERS, call_headers("/grpc.health.v1.Health/Watch"), flags=END_HEADERS, stream=1))
    line.send(frame(DATA, bytes(5), flags=END_STREAM, stream=1))
    assert any(kind == HEADERS for kind, _ in line.received())
    return line


async def test_a_client_that_is_revoked_while_the_node_starts_is_not_admitted(tmp_path, monkeypatch):
    served = Served(tmp_path)
    shell = served.authority.tls(PeerKind.CLIENT, "shell")
    own = served.authority.tls(PeerKind.GATEWAY)

    async def find_it_after_a_while(listen):
        served.server.renew(replace(own, revoked={shell.identity: int(time.time()) + 60}))
        return await find_free_address(listen)

    monkeypatch.setattr(server, "find_free_address", find_it_after_a_while)
    async with served, served.dial(shell) as channel:
        assert (await fails(login(channel))).code() is CODE.PERMISSION_DENIED


async def test_the_certificate_of_another_node_fails_the_handshake(served):
    shell = served.authority.tls(PeerKind.CLIENT, "shell")
    bank = served.authority.identity(PeerKind.BANK, "HDFC")
    async with dial(f"localhost:{served.server.port}", shell, bank) as channel:
        assert (await fails(login(channel))).code() is CODE.UNAVAILABLE


async def test_more_concurrent_calls_than_grpc_would_queue_are_all_answered(served):
    request = payment_pb2.LoginRequest(user="alice")
    async with AsyncExitStack() as opened:
        channels = [await opened.enter_async_context(served.client()) for _ in range(3)]
        await asyncio.gather(*(channel.channel_ready() for channel in channels))
        stubs = map(payment_pb2_grpc.PaymentServiceStub, channels)
        calls = [stub.Login(request, timeout=60) for stub in stubs for _ in range(900)]
        ends = await asyncio.gather(*(call.code() for call in calls))
    assert set(ends) == {CODE.OK}


async def test_a_client_with_more_callers_than_calls_on_its_connection_has_none_refused(served):
    request = payment_pb2.LoginRequest(user="alice")
    async with served.client() as channel:
        stub = payment_pb2_grpc.PaymentServiceStub(channel)

        async def call_again_and_again():
            return [await stub.Login(request, timeout=60).code() for _ in range(5)]

        ends = await asyncio.gather(*(call_again_and_again() for _ in range(300)))
    assert {code for codes in ends for code in codes} == {CODE.OK}


async def test_a_connection_that_has_gone_dead_is_replaced(served):
    async with way_to(served.server.port) as way, dial_by(served, way) as channel:
        await login(channel, user="alice")
        way.go_dead()
        async with asyncio.timeout(30):
            while await login(channel, user="alice").code() is not CODE.OK:
                pass


async def test_a_round_trip_of_600_ms_is_slow_but_works(served):
    async with way_to(served.server.port, delay_s=0.3) as way, dial_by(served, way) as channel:
        await login(channel, user="alice")


def dial_by(served, way):
    shell = served.authority.tls(PeerKind.CLIENT, "shell")
    return dial(f"127.0.0.1:{way.port}", shell, served.authority.identity(PeerKind.GATEWAY))


async def test_a_proxy_named_in_the_environment_is_not_used(served, monkeypatch):
    monkeypatch.setenv("grpc_proxy", "http://127.0.0.1:9")
    async with served.client() as channel:
        await health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest(), timeout=10)


@pytest.mark.parametrize(("days", "is_heard"), [((-2, 1), True), ((-2, -1), False)])
def test_a_certificate_that_has_expired_since_its_handshake_is_refused(tmp_path, days, is_heard):
    """A TLS session can be resumed long after the certificate that it began with has expired."""
    authority = Authority(tmp_path)
    identity = authority.identity(PeerKind.CLIENT, "shell")
    pem = authority.leaf(identity, days=days).certificate.read_bytes()
    peer = read_peer({"peer_spiffe_id": [identity.uri.encode()], "x509_pem_cert": [pem]})
    gatekeeper = Gatekeeper(CLUSTER, {}, None)
    if is_heard:
        assert gatekeeper.identify(peer) == identity
        return
    with pytest.raises(RpcError, match="has expired") as refused:
        gatekeeper.identify(peer)
    assert refused.value.code is CODE.PERMISSION_DENIED


def test_grpc_knows_the_name_of_every_option():
    """It ignores unknown options, and uses its defaults."""
    library = Path(cygrpc.__file__).read_bytes()
    options = [*server._OPTIONS, *tls._CHANNEL_OPTIONS]
    assert [name for name, _ in options if name.encode() not in library] == []
