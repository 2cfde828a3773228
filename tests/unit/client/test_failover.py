"""Clients of two real servers, each behind a relay that can turn into a black hole."""

import asyncio
import inspect
import socket
from collections import Counter
from contextlib import AsyncExitStack
from dataclasses import replace
from uuid import uuid4

import pytest

from interbank import AsyncClient, Client, Outbox, OutboxSender, PaymentOrder, TlsError, resolver
from interbank.deadlines import scale_deadlines
from interbank.errors import NotStarted
from interbank.names import PeerKind
from interbank.v1 import payment_pb2 as pb
from interbank.v1 import payment_pb2_grpc
from nodes.control.faults import FaultKind, NetworkFault
from nodes.rpc.context import Principal
from nodes.rpc.interceptors.limits import Limits
from nodes.rpc.server import NodeServer
from nodes.telemetry.logs import open_event_log
from orchestrator.config.links import Link
from orchestrator.config.ports import reserve_port
from orchestrator.lab.fault_proxy import Relay
from tests.support.credentials import Authority
from tests.support.timing import until

ALICE = Principal("alice", 1, "id")
HOSTS = {"a": "127.0.0.2", "b": "127.0.0.3"}


class Replica(payment_pb2_grpc.PaymentServiceServicer):
    def __init__(self, name, pair):
        self.name, self.pair, self.has_leader = name, pair, True

    def receive(self, *ids):
        self.pair.calls += [(self.name, each) for each in ids]
        if self.pair.freezes_next:
            self.pair.freezes_next = False
            self.pair.relay.set_faults([NetworkFault("f1", FaultKind.PARTITION, "client", self.name)])

    async def Login(self, request, context):
        self.receive("login")
        return pb.LoginResponse(token="t", user="alice", role=ALICE.role)

    async def GetBalance(self, request, context):
        self.receive("read")
        self.pair.remaining_s = context.time_remaining()
        return pb.GetBalanceResponse()

    async def Pay(self, request, context):
        self.receive(request.payment_id)
        return pb.PayResponse(payment_id=request.payment_id, outcome=pb.OUTCOME_COMMITTED)

    async def PayMany(self, requests, context):
        async for request in requests:
            ids = [each.payment_id for each in request.payments]
            self.receive(*ids)
            unavailable = {"error": pb.PayError(code=14, retry_after_ms=1)}
            result = {"outcome": pb.OUTCOME_COMMITTED} if self.has_leader else unavailable
            yield pb.PayManyResponse(results=[pb.PayResult(payment_id=each, **result) for each in ids])


class Pair:
    """``calls`` has (replica, call) in order. After ``freezes_next``, the next replica called falls silent."""

    def __init__(self, folder):
        self.authority, self.relay, self.port = Authority(folder), Relay(), reserve_port()
        self.tls = self.authority.tls(PeerKind.CLIENT, "shell")
        self.addresses = [f"{host}:{self.port}" for host in HOSTS.values()]
        self.calls, self.freezes_next, self.servers = [], False, {}
        self.replicas = {name: Replica(name, self) for name in HOSTS}

    async def spread(self, client, expected):
        """Read until six calls in a row have reached exactly the ``expected`` replicas."""
        async with asyncio.timeout(20):
            while True:
                self.calls.clear()
                for _ in range(6):
                    await call(client.balances)
                if {name for name, _ in self.calls} == set(expected):
                    return self.calls.clear()


@pytest.fixture
async def pair(tmp_path):
    pair = Pair(tmp_path)
    tls, log = pair.authority.tls(PeerKind.GATEWAY), open_event_log(tmp_path / "log", "gateway")
    async with AsyncExitStack() as stack:
        for name, address in zip(HOSTS, pair.addresses, strict=True):
            listen, limits = f"127.0.0.1:{reserve_port()}", Limits(max_concurrent_calls=1)
            server = pair.servers[name] = NodeServer(
                listen, tls, log, authenticate=lambda *_: ALICE, limits=limits
            )
            server.add(payment_pb2_grpc.add_PaymentServiceServicer_to_server, pair.replicas[name])
            await server.start()
            stack.push_async_callback(server.stop, 0)
            server.set_ready(True)
            await pair.relay.listen(Link("client", name, address, listen))
        stack.callback(pair.relay.close)
        yield pair


@pytest.fixture(params=[Client, AsyncClient])
async def connect(request, pair):
    clients = []

    async def connect(address=pair.addresses, **options):
        clients.append(client := request.param(address, pair.tls, **options))
        await call(client.login, "alice", "secret")
        return client

    yield connect
    for client in clients:
        await call(client.close)


@pytest.fixture
def dns(monkeypatch):
    """Return the IP addresses of names in the zone ``.test``, which the test may change."""
    records, look_up = {}, socket.getaddrinfo

    def getaddrinfo(host, *args, **options):
        if not host.endswith(".test"):
            return look_up(host, *args, **options)
        if host not in records:
            raise socket.gaierror
        return [each for ip in records[host] for each in look_up(ip, *args, **options)]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    monkeypatch.setattr(resolver, "_TTL_S", 0.05)
    return records


def call(method, *args, **options):
    is_async = inspect.iscoroutinefunction(method)
    return method(*args, **options) if is_async else asyncio.to_thread(method, *args, **options)


def payment():
    return PaymentOrder.create("alice@A", "bob@B", "1", "INR")


CALLS = {
    "login": lambda client: call(client.login, "alice", "secret"),
    "read": lambda client: call(client.balances),
    "pay": lambda client: call(client.pay, "alice@A", "bob@B", "1", "INR", timeout=None),
    "pay_many": lambda client: call(client.pay_many, [payment(), payment()]),
}


@pytest.mark.parametrize("kind", CALLS)
@pytest.mark.slow
async def test_a_call_caught_on_a_frozen_replica_is_repeated_at_the_other(pair, connect, kind):
    client = await connect()
    await pair.spread(client, "ab")
    pair.freezes_next = True
    await CALLS[kind](client)
    first, second = ({each for name, each in pair.calls if name == replica} for replica in HOSTS)
    assert first == second != set()


@pytest.mark.parametrize("connect", [Client], indirect=True)
async def test_an_outbox_sends_its_payment_to_the_other_replica(pair, connect, tmp_path):
    client, outbox = await connect(retry=False), Outbox(tmp_path / "outbox.db")
    key = outbox.save("alice", payment()).request.payment_id
    pair.freezes_next = True
    await call(OutboxSender(outbox, client, "alice").deliver_all)
    assert outbox.find("alice", key).state.name == "COMMITTED"
    assert Counter(name for name, each in pair.calls if each == key) == {"a": 1, "b": 1}


async def test_only_ready_replicas_are_called_and_watching_them_is_neither_limited_nor_logged(
    pair, connect, tmp_path
):
    pair.servers["a"].set_ready(False)
    client = await connect(", ".join(pair.addresses), retry=False)
    await pair.spread(client, "b")
    pair.servers["a"].set_ready(True)
    await pair.spread(client, "ab")
    await call(client.close)
    for server in pair.servers.values():
        server.set_ready(False)
    with pytest.raises(NotStarted, match="unhealthy"):
        await connect(retry=False)
    for server in pair.servers.values():
        await server.stop(0)
    assert "Watch" not in (tmp_path / "log").read_text()


@pytest.mark.parametrize("connect", [AsyncClient], indirect=True)
async def test_a_busy_stream_leaves_a_replica_that_has_lost_its_leader(pair, connect, monkeypatch):
    monkeypatch.setattr("interbank.batcher._IDLE_S", 60)
    client = await connect()
    await client.send(payment())
    used = pair.calls[-1][0]
    pair.replicas[used].has_leader = False
    pair.servers[used].set_ready(False)
    assert (await client.pay("alice@A", "bob@B", "1", "INR", timeout=10)).outcome == "committed"


async def test_a_name_joins_the_list_once_it_resolves(pair, connect, dns):
    name = f"{uuid4()}.test"
    client = await connect([f"{name}:{pair.port}", pair.addresses[1]])
    await pair.spread(client, "b")
    dns[name] = [HOSTS["a"]]
    await pair.spread(client, "ab")


async def test_a_single_name_stands_for_replicas_only_while_it_has_several_addresses(dns):
    name = f"{uuid4()}.test"
    for ips, is_replicated in ([*HOSTS.values()], True), (["127.0.0.2", "::1"], False):
        dns[name] = ips
        await until(lambda expected=is_replicated: resolver.resolve(f"{name}:1").is_replicated == expected)


async def test_a_revoked_client_is_told_so_and_not_that_all_replicas_are_down(pair, connect):
    for server in pair.servers.values():
        server.renew(replace(server.tls, revoked={pair.tls.identity: 2**39}))
    with pytest.raises(TlsError, match="revoked"):
        await connect()


async def test_the_deadline_of_a_query_follows_the_payment_timeout(pair, connect):
    scale_deadlines(3600)
    await call((await connect()).balances)
    assert pair.remaining_s > 3600
