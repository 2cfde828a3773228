"""What a follower passes on to its leader, with two real servers in this process."""

import asyncio
from unittest.mock import Mock

import pytest

from interbank.connection import REQUEST_ID_KEY
from interbank.names import PeerKind
from interbank.tls import dial
from interbank.v1 import payment_pb2_grpc, replica_pb2_grpc
from interbank.v1.payment_pb2 import LoginRequest
from nodes.common.tasks import cancel_all
from nodes.core.roles import Role
from nodes.replica.forwarding import forward_to
from nodes.replica.router import Router
from nodes.replica.service import ReplicaService
from nodes.rpc.context import FORWARDED_FOR_KEY, PASSKEY_CREDENTIAL_KEY, Principal
from nodes.rpc.errors import STATUS_KEY, PermissionDenied, Unavailable
from nodes.rpc.server import NodeServer
from orchestrator.config.ports import reserve_port
from tests.support.stub_gateway import BEARER, CODE, StubGateway, StubPayments, fails, login, pay
from tests.support.timing import until


@pytest.fixture
async def replicas(tmp_path):
    """Provide the leader, and a client's channel to its follower."""
    alice = Principal("alice", Role.CUSTOMER, "id", needs_passkey=True)
    leader, address = StubGateway(tmp_path, authenticate=lambda *_: alice), f"localhost:{reserve_port()}"
    leader.server.add(replica_pb2_grpc.add_ReplicaServiceServicer_to_server, ReplicaService(leader.server))
    follower = NodeServer(address, leader.server.tls, Mock(), denied=Mock())
    follower.add(payment_pb2_grpc.add_PaymentServiceServicer_to_server, StubPayments())
    async with leader, dial(address, leader.authority.tls(PeerKind.CLIENT, "shell"), leader.identity) as channel:
        leader.server.trust_followers("lease")
        await follower.start(router := Router(60, follower, {}))
        link = asyncio.create_task(forward_to(leader.address, "lease", follower.tls, router, Mock()))
        yield leader, channel
        await cancel_all(link)
        await follower.stop(0)


async def test_the_leader_sees_the_callers_own_certificate_address_and_credentials(replicas):
    leader, channel = replicas
    assert (await fails(pay(channel))).code() is CODE.UNAUTHENTICATED
    await pay(channel, BEARER, (PASSKEY_CREDENTIAL_KEY, "signed"), (FORWARDED_FOR_KEY, "192.0.2.1"))
    [caller] = leader.payments.callers
    assert (caller.identity.name, caller.principal.user, caller.passkey_credential) == ("shell", "alice", "signed")
    assert caller.host in ("127.0.0.1", "::1")


@pytest.mark.slow
async def test_the_leader_logs_a_forwarded_call_under_the_callers_request_id(replicas):
    leader, channel = replicas
    await payment_pb2_grpc.PaymentServiceStub(channel).Login(LoginRequest(), metadata=[(REQUEST_ID_KEY, "mine")])
    await until(lambda: "/Login" in leader.log.read_text())
    assert "mine" in [line["request_id"] for line in await leader.lines("rpc")]


@pytest.fixture
def queued_logins(monkeypatch):
    """Make logins wait forever, and provide their tasks. Request this fixture before ``replicas``."""
    tasks = []

    async def wait(*_):
        tasks.append(asyncio.current_task())
        await asyncio.Future()

    monkeypatch.setattr(StubPayments, "Login", wait)
    monkeypatch.setattr("nodes.rpc.transport._STREAMS_PER_CONNECTION", 8)
    monkeypatch.setattr("nodes.replica.forwarding._STREAMS_PER_CHANNEL", 4)
    return tasks


async def test_more_logins_than_one_connection_carries_reach_the_leader_and_can_leave(queued_logins, replicas):
    # The stream of payments takes one of the eight places on the follower's connection.
    calls = [asyncio.ensure_future(login(replicas[1])) for _ in range(8)]
    await until(lambda: len(queued_logins) == len(calls))
    await cancel_all(*calls)
    await until(lambda: all(task.done() for task in queued_logins))


async def test_the_leaders_error_arrives_with_its_details(replicas):
    leader, channel = replicas
    for sent in PermissionDenied("no"), Unavailable("busy", retry_after_s=3):
        leader.payments.error = sent
        error = await fails(login(channel))
        assert (error.code(), error.details()) == (sent.code, sent.message)
        assert error.trailing_metadata().get(STATUS_KEY) == dict(sent.trailing_metadata()).get(STATUS_KEY)
