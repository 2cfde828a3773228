"""Certificates and tokens are checked on every call, and again while a stream is open."""

import asyncio
import time
from contextlib import closing
from dataclasses import replace

from grpc_health.v1 import health_pb2, health_pb2_grpc

from interbank.names import PeerKind
from interbank.tls import dial, load_tls
from interbank.v1 import payment_pb2
from nodes.common.clock import Clock
from nodes.rpc.context import Caller
from tests.support.credentials import Authority
from tests.support.raw_http2 import (
    END_HEADERS,
    HEADERS,
    WINDOW_UPDATE,
    ZERO_WINDOW,
    call_headers,
    frame,
    message,
)
from tests.support.stub_gateway import (
    BEARER,
    CODE,
    exchange,
    fails,
    login,
    open_stream,
    pay,
)
from tests.support.timing import until


def revoke_shell(gateway):
    shell = gateway.authority.identity(PeerKind.CLIENT, "shell")
    gateway.server.renew(replace(gateway.server.tls, revoked={shell: int(time.time()) + 60}))


async def test_a_method_knows_its_caller(gateway):
    tls = gateway.authority.tls(PeerKind.CLIENT, "shell")
    async with dial(gateway.address, tls, gateway.identity) as channel:
        await login(channel)
    assert gateway.payments.callers == [Caller(tls.identity, tls.thumbprint, None, host="127.0.0.1")]


async def test_a_call_needs_exactly_one_valid_bearer_token(gateway):
    invalid = [[("authorization", value)] for value in ("valid", "Basic valid", "Bearer forged")]
    async with gateway.channel() as channel:
        for metadata in ([], [BEARER, BEARER], *invalid):
            assert (await fails(pay(channel, *metadata))).code() is CODE.UNAUTHENTICATED
        await pay(channel, BEARER)
    assert [caller.principal.user for caller in gateway.payments.callers] == ["alice"]


async def test_a_certificate_that_expires_after_its_handshake_is_denied(gateway, monkeypatch):
    async with gateway.channel() as channel:
        await login(channel)
        monkeypatch.setattr("nodes.rpc.interceptors.authentication.clock", Clock(lambda: 2**60))
        error = await fails(login(channel))
    assert error.code() is CODE.PERMISSION_DENIED
    assert "has expired" in error.details()


async def test_a_revocation_ends_only_the_open_streams_of_its_identity(gateway):
    async with gateway.channel() as revoked, gateway.channel(name="other") as other:
        streams = [open_stream(revoked), open_stream(other)]
        watch = health_pb2_grpc.HealthStub(revoked).Watch(health_pb2.HealthCheckRequest())
        await asyncio.gather(watch.read(), *map(exchange, streams))
        revoke_shell(gateway)
        revoke_shell(gateway)
        for denied in (streams[0].read(), watch.read(), login(revoked)):
            assert "client/shell was revoked" in (await fails(denied)).details()
        assert len((await exchange(streams[1])).results) == 1


async def test_a_revocation_ends_a_stream_that_is_blocked_in_a_write(gateway):
    request = payment_pb2.PayManyRequest(payments=[payment_pb2.PayRequest()]).SerializeToString()
    with closing(await gateway.raw_connection()) as connection:
        headers = frame(HEADERS, call_headers("PaymentService/PayMany", BEARER), flags=END_HEADERS)
        connection.send(ZERO_WINDOW + headers + message(request))
        await gateway.lines("stream_response")
        revoke_shell(gateway)
        await until(lambda: gateway.denials)
        connection.send(frame(WINDOW_UPDATE, (1000).to_bytes(4)))
        assert await asyncio.to_thread(any, (b"was revoked" in payload for _, payload in connection.frames()))


async def test_a_client_of_a_replaced_ca_keeps_its_session_but_cannot_start_another(gateway, tmp_path):
    async with gateway.channel() as channel:
        await login(channel)
        gateway.server.renew(replace(gateway.server.tls, ca_pem=Authority(tmp_path / "new").ca.read_bytes()))
        await pay(channel, BEARER)
        assert (await fails(login(channel))).code() is CODE.PERMISSION_DENIED


async def test_a_console_of_a_replaced_ca_uses_no_session(gateway, tmp_path):
    async with gateway.channel(name="console") as channel:
        await pay(channel, BEARER)
        gateway.server.renew(replace(gateway.server.tls, ca_pem=Authority(tmp_path / "new").ca.read_bytes()))
        assert (await fails(pay(channel, BEARER))).code() is CODE.PERMISSION_DENIED


async def test_the_expiry_of_a_callers_latest_certificate_is_known_until_it_is_revoked(gateway):
    shell = gateway.authority.identity(PeerKind.CLIENT, "shell")
    for days in 3, 60:
        tls = load_tls(gateway.authority.leaf(shell, days=(-1, days)), kind=PeerKind.CLIENT)
        async with dial(gateway.address, tls, gateway.identity) as channel:
            await login(channel)
        assert gateway.server.caller_expiries() == {shell: tls.not_after.timestamp()}
    revoke_shell(gateway)
    assert not gateway.server.caller_expiries()
