"""Certificates and tokens are checked on every call, and again while a stream is open."""

import asyncio
import time
from contextlib import closing
from dataclasses import replace
from unittest.mock import Mock

import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from interbank.api_key_format import API_KEY_PREFIX
from interbank.names import PeerKind
from interbank.tls import dial, load_tls
from interbank.v1 import payment_pb2
from nodes.common.clock import Clock
from nodes.rpc.context import Caller
from nodes.rpc.errors import PermissionDenied, Unavailable
from nodes.rpc.interceptors.access_control import DENY_ALL
from nodes.rpc.interceptors.authentication import FENCING_TOKEN_KEY, AuthenticationInterceptor
from nodes.rpc.interceptors.base import Call
from nodes.security.tls import FORWARDED_CERTIFICATE_KEY, encode_forwarded_certificate, read_forwarded_peer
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
        for denied in login(channel), pay(channel, ("authorization", f"Bearer {API_KEY_PREFIX}key")):
            assert (await fails(denied)).code() is CODE.PERMISSION_DENIED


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


async def test_a_forwarded_certificate_counts_only_from_a_sender_that_may_forward_it(tmp_path):
    own, shell, bank = Authority(tmp_path), (PeerKind.CLIENT, "shell"), (PeerKind.BANK, "HDFC")
    proxy, api, replica, operator = ((PeerKind[kind],) for kind in ("PROXY", "API", "GATEWAY", "OPERATOR"))

    def certificate(issuer, holder):
        return encode_forwarded_certificate(issuer.leaf(own.identity(*holder)).certificate.read_bytes())

    def verify(sender, caller, node=replica, issuer=own, held="lease", sent="lease", **rule):
        interceptor = AuthenticationInterceptor(own.tls(*node), {"/S/M": DENY_ALL._replace(**rule)}, None)
        interceptor.fencing_token, peer = held, read_forwarded_peer(certificate(own, sender))
        metadata = (FORWARDED_CERTIFICATE_KEY, certificate(issuer, caller)), (FENCING_TOKEN_KEY, sent)
        return interceptor.verify_certificate(Call("/S/M", None, peer, metadata, False, None, None))

    assert verify(proxy, shell) == verify(shell, operator) == own.identity(*shell)
    assert {verify(sender, shell, only_through_api=True) for sender in (api, replica)} == {own.identity(*shell)}
    for sender, caller, options, error in [
        (proxy, operator, {}, PermissionDenied),
        (proxy, shell, {"node": bank}, PermissionDenied),
        (proxy, shell, {"console": DENY_ALL}, PermissionDenied),
        (proxy, shell, {"only_through_api": True}, PermissionDenied),
        (proxy, shell, {"issuer": Authority(tmp_path / "other")}, PermissionDenied),
        (replica, operator, {"issuer": Authority(tmp_path / "other"), "roles": {1}}, PermissionDenied),
        (replica, replica, {}, PermissionDenied),
        (replica, shell, {"sent": "earlier"}, Unavailable),
        (replica, shell, {"held": "", "sent": ""}, Unavailable),
    ]:
        with pytest.raises(error):
            verify(sender, caller, **options)


async def test_a_wrong_clock_refuses_clients_but_not_their_health_checks(gateway, monkeypatch):
    monkeypatch.setattr(Clock, "verdict", lambda _: Mock(offset_us=10**9))
    async with gateway.channel() as channel:
        assert (await fails(pay(channel, BEARER))).code() is CODE.UNAVAILABLE
        await health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest())
