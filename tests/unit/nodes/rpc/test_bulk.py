"""Staff's requests that are too large for one message."""

import asyncio
from contextlib import aclosing, asynccontextmanager

import pytest

from interbank import PermissionDenied, ResourceExhausted
from interbank.connection import REQUEST_ID_KEY
from interbank.names import PeerKind
from interbank.tls import BULK_BYTES_MAX
from interbank.v1 import access_pb2, admin_pb2, funding_pb2, payout_pb2, replica_pb2_grpc
from interbank.v1 import bank_statement_pb2 as pb
from interbank.v1.bank_statement_pb2_grpc import (
    BankStatementServiceServicer,
    add_BankStatementServiceServicer_to_server,
)
from nodes.common.tasks import cancel_all
from nodes.http_server.gateway import Gateway
from nodes.replica.forwarding import forward_to
from nodes.replica.router import Router
from nodes.replica.service import ReplicaService
from nodes.rpc import bulk
from nodes.rpc.interceptors.access_control import load_access_rules
from nodes.rpc.interceptors.base import find_method
from nodes.rpc.server import NodeServer
from nodes.telemetry.logs import open_event_log
from orchestrator.admin.client import AdminClient
from orchestrator.admin.registry.users import confirm
from orchestrator.config.ports import reserve_port
from tests.support.stub_gateway import BEARER, CODE, StubGateway, fails

pytestmark = pytest.mark.slow

PREVIEW = "/interbank.v1.BankStatementService/PreviewStatement"
ENTRIES = [pb.BankStatementEntry(amount_minor=number, text="x" * 1000) for number in range(17_000)]
LARGE = pb.PreviewStatementRequest(statement=pb.BankStatement(entries=ENTRIES))
"""Its response also exceeds the usual limit of 16 MiB."""


class Echo(BankStatementServiceServicer):
    async def PreviewStatement(self, request, context):
        return pb.PreviewStatementResponse(transfers=[{"entry": entry} for entry in request.statement.entries])


@asynccontextmanager
async def follower_of(leader, folder):
    address, tls = f"localhost:{reserve_port()}", leader.server.tls
    server = NodeServer(address, tls, open_event_log(folder / "follower.log", "follower"))
    server.add(add_BankStatementServiceServicer_to_server, BankStatementServiceServicer())
    router = Router(60, server, {})
    await server.start(router)
    leader.server.trust_followers("token")
    link = asyncio.create_task(forward_to(leader.address, "token", tls, router, lambda _: None))
    try:
        yield address
    finally:
        await cancel_all(link)
        await server.stop(0)


@pytest.fixture(params=["leader", "follower"])
async def node(request, tmp_path):
    recorded = []
    node = StubGateway(
        tmp_path,
        max_message_bytes=bulk.PART_BYTES_MAX,
        on_console_call=lambda call, _: recorded.append(call.request),
    )
    node.recorded = recorded
    node.server.add(add_BankStatementServiceServicer_to_server, Echo())
    node.server.add(replica_pb2_grpc.add_ReplicaServiceServicer_to_server, ReplicaService(node.server))
    async with node, follower_of(node, tmp_path) as follower:
        if request.param == "follower":
            node.address = follower
        yield node


async def preview_as(node, name):
    tls = node.authority.tls(PeerKind.CLIENT, name)
    async with aclosing(Gateway(node.address, lambda: tls)) as gateway:
        return await gateway.call(LARGE, 60, metadata=(BEARER,))


async def test_a_command_sends_a_large_request_and_receives_a_large_response(node):
    with AdminClient(node.address, node.authority.tls(PeerKind.OPERATOR)) as client:
        response = await asyncio.to_thread(client.call, LARGE, 60)
    assert [transfer.entry for transfer in response.transfers] == ENTRIES


async def test_the_console_sends_a_large_request_for_staff_and_it_is_audited(node):
    node.role = access_pb2.ROLE_OPERATOR
    assert len((await preview_as(node, "console")).transfers) == len(ENTRIES)
    assert node.recorded == [LARGE]


@pytest.mark.parametrize("name", ["shell", "console", "customer-console"])
async def test_anybody_else_is_refused_before_a_part_is_read(node, name):
    async with node.channel(PeerKind.CLIENT, name) as channel:
        silent = channel.stream_unary(PREVIEW)(metadata=(BEARER, (bulk.SIZE_KEY, "2000000")), timeout=60)
        assert (await fails(silent)).code() is CODE.PERMISSION_DENIED
    with pytest.raises(PermissionDenied):
        await preview_as(node, name)


@pytest.mark.parametrize(
    ("size", "code"),
    [
        (BULK_BYTES_MAX + 1, CODE.RESOURCE_EXHAUSTED),
        ("many", CODE.INVALID_ARGUMENT),
        (1, CODE.INVALID_ARGUMENT),
        (3, CODE.INVALID_ARGUMENT),
    ],
)
async def test_a_request_must_have_its_announced_size_within_the_limit(node, size, code):
    async def parts():
        yield pb.PreviewStatementRequest(statement={}).SerializeToString()

    async with node.channel(PeerKind.OPERATOR, "") as channel:
        started = channel.stream_unary(PREVIEW)(metadata=((bulk.SIZE_KEY, str(size)),), timeout=60)
        assert (await fails(bulk.send_parts(started, parts()))).code() is code


async def test_one_user_holds_only_one_slot(node):
    node.role = access_pb2.ROLE_AUDITOR
    async with node.channel(PeerKind.CLIENT, "console") as channel:
        silent = channel.stream_unary(PREVIEW)(metadata=(BEARER, (bulk.SIZE_KEY, "2000000")), timeout=60)
        assert REQUEST_ID_KEY in await silent.initial_metadata()
        with pytest.raises(ResourceExhausted):
            await preview_as(node, "console")
        with AdminClient(node.address, node.authority.tls(PeerKind.OPERATOR)) as client:
            assert (await asyncio.to_thread(client.call, LARGE, 60)).transfers


async def test_a_call_ends_when_its_parts_do_not_come(node, monkeypatch):
    monkeypatch.setattr(bulk, "PART_WAIT_S", 0.05)
    async with node.channel(PeerKind.OPERATOR, "") as channel:
        silent = channel.stream_unary(PREVIEW)(metadata=((bulk.SIZE_KEY, "2000000"),), timeout=10)
        assert (await fails(silent)).code() is CODE.INVALID_ARGUMENT


def test_only_staff_may_call_a_bulk_method():
    files = admin_pb2.DESCRIPTOR, funding_pb2.DESCRIPTOR, payout_pb2.DESCRIPTOR, pb.DESCRIPTOR
    rules = load_access_rules(service.full_name for file in files for service in file.services_by_name.values())
    staff = {access_pb2.ROLE_OPERATOR, access_pb2.ROLE_AUDITOR}
    for prefix in bulk.BULK_METHODS:
        methods = [method for method in rules if method.startswith(prefix)]
        assert methods, prefix
        for method in methods:
            rule = rules[method]
            assert not find_method(method).client_streaming
            assert not find_method(method).server_streaming
            assert rule.peers <= {PeerKind.OPERATOR} or (rule.roles and rule.roles <= staff), method
            assert rule.console is None or (rule.console.roles and rule.console.roles <= staff), method


def test_a_command_neither_repeats_a_request_that_is_too_large_nor_advises_that():
    attempts = []

    def call():
        attempts.append(1)
        raise ResourceExhausted("too large")

    with pytest.raises(ResourceExhausted) as caught:
        confirm(call)
    assert (attempts, getattr(caught.value, "__notes__", [])) == ([1], [])
