"""A bank keeps registering and inquiring, whatever the gateway responds."""

import asyncio
import time
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import grpc
import pytest
from tenacity import wait_none

from interbank.names import Identity, PeerKind
from interbank.v1 import registry_pb2 as pb
from nodes.bank import gateway_client
from nodes.bank.gateway_client import GatewayClient
from nodes.common.tasks import cancel_all
from nodes.core.ledger import Hold
from nodes.core.validation import ProtocolError
from tests.support.logs import SILENT
from tests.support.timing import until


def hold(payer, age_s=3600):
    return Hold(bytes(16), payer, 1, payer, "@SBI/INR", 5, "INR", time.time_ns() // 1000 - age_s * 1_000_000)


def certificate(revoked=()):
    return SimpleNamespace(identity=Identity("payments.test", PeerKind.BANK, "HDFC"), revoked=revoked)


def rpc_error(code):
    return grpc.aio.AioRpcError(code, grpc.aio.Metadata(), grpc.aio.Metadata(), "the details")


@pytest.fixture
def gateway(monkeypatch):
    """Replace the gateway's stub. Each dial adds a channel to ``channels``."""
    stub = SimpleNamespace(
        RegisterBank=AsyncMock(return_value=pb.RegisterBankResponse(epoch=1)),
        GetDecisions=AsyncMock(return_value=pb.GetDecisionsResponse()),
        channels=[],
    )
    monkeypatch.setattr(gateway_client, "dial", lambda *_: None)
    monkeypatch.setattr(
        gateway_client,
        "guard_channel",
        lambda *_: stub.channels.append(AsyncMock(get_state=Mock())) or stub.channels[-1],
    )
    monkeypatch.setattr(gateway_client.registry_pb2_grpc, "RegistryServiceStub", lambda _: stub)
    monkeypatch.setattr(gateway_client, "_BACKOFF", wait_none())
    monkeypatch.setattr(gateway_client, "_POLL_INTERVAL_S", (0, 0))
    return stub


def client_with(*holds, receive_decisions=None, server=None):
    engine = SimpleNamespace(
        status=SimpleNamespace(in_doubt=len(holds)),
        confirm_lease=AsyncMock(),
        holds=AsyncMock(return_value=holds),
        receive_decisions=receive_decisions or Mock(),
    )
    return GatewayClient("localhost:2", server or SimpleNamespace(tls=certificate()), engine, SILENT)


def inquired_payers(gateway):
    return [[key.payer for key in call.args[0].transactions] for call in gateway.GetDecisions.call_args_list]


@pytest.mark.parametrize(
    ("holds", "min_age_s", "expected"),
    [
        ([("old", 3600), ("new", 0)], 600, [["old"]]),
        ([("new", 0)], 600, []),
        ([("old", 3600), ("new", 0)], 0, [["old", "new"]]),
        ([("future", -3600), ("old", 3600)], 600, [["future", "old"]]),
    ],
)
async def test_an_inquiry_covers_the_holds_that_are_old_or_of_unknown_age(gateway, holds, min_age_s, expected):
    await client_with(*(hold(*each) for each in holds)).inquire(min_age_s)
    assert inquired_payers(gateway) == expected


async def test_holds_that_wait_for_an_operator_do_not_starve_newer_ones(gateway, monkeypatch):
    monkeypatch.setattr(gateway_client, "INQUIRY_MAX", 2)
    client = client_with(*map(hold, "abc"))
    assert [await client.inquire() for _ in range(3)] == [(2, 0), (1, 0), (2, 0)]
    assert inquired_payers(gateway) == [["a", "b"], ["c"], ["a", "b"]]


async def test_a_connected_bank_inquires_without_registering(gateway):
    running = asyncio.create_task(client_with(hold("alice")).run("HDFC", "localhost:1", lambda: True))
    await until(lambda: gateway.GetDecisions.called)
    await cancel_all(running)
    assert not gateway.RegisterBank.called


async def test_a_bank_keeps_trying_after_any_failure_and_reports_the_latest(gateway):
    client = client_with(hold("alice"), receive_decisions=Mock(side_effect=ProtocolError("invalid epoch")))
    running = asyncio.create_task(client.run("HDFC", "localhost:1", lambda: False))
    for failure, expected in (
        (rpc_error(grpc.StatusCode.UNAVAILABLE), "the gateway is unavailable (UNAVAILABLE)"),
        (rpc_error(grpc.StatusCode.PERMISSION_DENIED), "the gateway rejects this bank: the details"),
        (ConnectionError("closed"), "the gateway is unavailable (closed)"),
        (None, ""),
    ):
        gateway.RegisterBank.side_effect = failure
        await until(lambda error=expected: client.error == error)
    await until(lambda: gateway.GetDecisions.call_count > 1)
    await cancel_all(running)


async def test_a_new_certificate_gets_a_new_channel(gateway):
    server = SimpleNamespace(tls=certificate())
    client = client_with(hold("alice"), server=server)
    for tls in (server.tls, server.tls, certificate()):
        server.tls = tls
        await client.inquire()
    assert [channel.close.called for channel in gateway.channels] == [True, False]


async def test_decisions_that_arrive_after_a_revocation_are_not_applied(gateway):
    def revoke_and_respond(*_, **__):
        server.tls = certificate(revoked=["gateway"])
        return pb.GetDecisionsResponse()

    server, receive_decisions = SimpleNamespace(tls=certificate()), Mock()
    client = client_with(hold("alice"), receive_decisions=receive_decisions, server=server)
    gateway.GetDecisions.side_effect = revoke_and_respond
    await client.inquire()
    assert not receive_decisions.called
    await client.inquire()
    assert receive_decisions.called


async def test_a_caller_that_has_waited_for_an_old_channel_gets_an_open_one(gateway):
    async def drop_the_new_channel(_):
        gateway.channels[1].get_state.return_value = grpc.ChannelConnectivity.TRANSIENT_FAILURE
        running = asyncio.create_task(client.run("HDFC", "localhost:1", lambda: True))
        await until(lambda: gateway.channels[1].close.called)
        await cancel_all(running)

    server = SimpleNamespace(tls=certificate())
    client = client_with(server=server)
    (await client._current_channel()).close.side_effect = drop_the_new_channel
    server.tls = certificate()
    assert await client._current_channel() is gateway.channels[-1]
    assert not gateway.channels[-1].close.called
