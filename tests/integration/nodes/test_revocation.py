"""A revoked certificate is rejected within a second, on open connections too, and after restarts."""

import asyncio
import json
import signal
import threading
import time
from dataclasses import replace

import grpc
import pytest

from interbank import (
    AsyncClient,
    Client,
    OutcomeUnknown,
    PaymentOrder,
    TlsError,
    async_connection,
    new_payment_id,
)
from interbank.names import PeerKind
from interbank.tls import load_tls
from interbank.v1 import bank_pb2, bank_pb2_grpc, registry_pb2, registry_pb2_grpc
from interbank.v1 import payment_pb2 as pb
from nodes.common.file_watch import POLL_INTERVAL_S
from nodes.gateway.registry import bank_dialer
from tests.support.credentials import swap_in
from tests.support.running_nodes import DEADLINE_S, UserClient
from tests.support.statuses import warning_codes
from tests.support.timing import until, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.ci, pytest.mark.cluster]
CODE = grpc.StatusCode


@pytest.fixture
def nodes(nodes):
    """Lift all revocations at the end."""
    yield nodes
    swap_in(nodes.revoked, b'{"revoked": []}')
    if nodes.processes["gateway"].poll() is not None:
        nodes.spawn("gateway")
    wait_until(lambda: can_pay(nodes), "all are readmitted")


def can_pay(nodes):
    try:
        with nodes.client("alice") as alice:
            paid = [alice.pay(payee, 1).outcome for payee in ("bob@HDFC", "charlie@SBI")]
            return paid == [pb.OUTCOME_COMMITTED] * 2
    except grpc.RpcError:
        return False


def revoke(nodes, *identities):
    """Revoke all current certificates of these identities; return the Unix time of the revocation."""
    since = int(time.time())
    rows = [{"identity": identity.uri, "before": since} for identity in identities]
    swap_in(nodes.revoked, json.dumps({"revoked": rows}).encode())
    return since


class Streaming:
    """An open PayMany stream that is silent after its first payment."""

    def __init__(self, caller):
        self._stop = threading.Event()
        self._stream = caller.stub.PayMany(self._requests(caller), timeout=60, metadata=caller.metadata)
        assert next(self._stream).results
        self.error = None
        self._thread = threading.Thread(target=self._read)
        self._thread.start()

    def _requests(self, caller):
        yield pb.PayManyRequest(payments=[caller.request("bob@HDFC", 1)])
        self._stop.wait(60)

    def _read(self):
        try:
            list(self._stream)
        except grpc.RpcError as error:
            self.error = error
        self._stop.set()

    def wait(self):
        self._thread.join(20)
        return self.error


def test_the_timers_that_delay_a_revocation_add_up_to_less_than_the_promised_second():
    assert POLL_INTERVAL_S + max(bank_dialer._REVOCATION_GRACE_S, async_connection._REVOCATION_GRACE_S) < 1


def test_a_revoked_client_is_disconnected_on_a_live_channel_and_in_mid_stream(nodes):
    shell = nodes.authority.identity(PeerKind.CLIENT, "shell")
    other = nodes.authority.leaf(nodes.authority.identity(PeerKind.CLIENT, "other"))
    with nodes.client("alice") as alice, nodes.channel("gateway", other, PeerKind.CLIENT) as channel:
        streaming = Streaming(alice)
        revoke(nodes, shell)
        ended = streaming.wait()
        assert ended.code() is CODE.PERMISSION_DENIED
        assert ended.details() == "the certificate of client/shell was revoked: ask the operator for a new one"
        with pytest.raises(grpc.RpcError) as rejected:
            alice.pay("bob@HDFC", 1)
        assert rejected.value.code() is CODE.PERMISSION_DENIED
        # Other clients are not affected.
        assert UserClient(channel, "bob").pay("alice@ICICI", 1, payer="bob@HDFC").outcome == pb.OUTCOME_COMMITTED


def test_a_revoked_bank_is_disconnected_both_ways_and_its_new_certificate_is_accepted(nodes):
    hdfc = nodes.authority.identity(PeerKind.BANK, "HDFC")
    with nodes.client("alice") as alice, nodes.channel("gateway", nodes.leafs["HDFC"], PeerKind.BANK) as as_bank:
        registry = registry_pb2_grpc.RegistryServiceStub(as_bank)
        register = registry_pb2.RegisterBankRequest(name="HDFC", address=nodes.addresses["HDFC"])
        registry.RegisterBank(register, timeout=DEADLINE_S)
        assert alice.pay("bob@HDFC", 1).outcome == pb.OUTCOME_COMMITTED
        since = revoke(nodes, hdfc)
        wait_until(lambda: not is_connected(nodes, "HDFC"), "the gateway has disconnected HDFC")
        with pytest.raises(grpc.RpcError) as rejected:
            registry.RegisterBank(register, timeout=DEADLINE_S)
        assert rejected.value.code() is CODE.PERMISSION_DENIED
        with pytest.raises(grpc.RpcError) as unavailable:
            alice.pay("bob@HDFC", 1)
        assert (unavailable.value.code(), "HDFC" in unavailable.value.details()) == (CODE.UNAVAILABLE, True)
        assert alice.pay("charlie@SBI", 1).outcome == pb.OUTCOME_COMMITTED
        wait_until(
            lambda: warning_codes(nodes.status("HDFC")) == ["certificate_revoked"], "HDFC reports the revocation"
        )
        assert not nodes.status("HDFC").is_ready
        # The revocation survives a restart: the gateway reads it from its disk.
        nodes.kill("gateway")
        nodes.spawn("gateway")
        wait_until(lambda: nodes.status("gateway").is_ready, "gateway")
        assert not is_connected(nodes, "HDFC")
    nodes.authority.replace_leaf(hdfc, nodes.leafs["HDFC"], since=since)
    wait_until(lambda: is_connected(nodes, "HDFC"), "HDFC is back with its new certificate")
    with nodes.client("alice") as alice:
        assert alice.pay("bob@HDFC", 1).outcome == pb.OUTCOME_COMMITTED


def test_a_revoked_gateway_cannot_command_banks_on_a_live_stream(nodes):
    gateway = nodes.authority.identity(PeerKind.GATEWAY)
    with nodes.channel("HDFC", nodes.leafs["gateway"], PeerKind.GATEWAY) as channel:
        stream = bank_pb2_grpc.BankServiceStub(channel).Transact(idle_requests(threading.Event()))
        next(stream)
        revoke(nodes, gateway)
        with pytest.raises(grpc.RpcError) as ended:
            next(stream)
        assert ended.value.code() is CODE.PERMISSION_DENIED


@pytest.fixture
def trusting(nodes, tmp_path):
    """Return a client's certificate with a revocation list, and a function that revokes the gateway there."""
    files = nodes.client_files._replace(revoked=tmp_path / "revoked.json")
    files.revoked.write_text('{"revoked": []}')
    row = {"identity": nodes.authority.identity(PeerKind.GATEWAY).uri, "before": int(time.time())}
    tls = load_tls(files, kind=PeerKind.CLIENT)
    return tls, lambda: swap_in(files.revoked, json.dumps({"revoked": [row]}).encode())


def test_a_client_sends_no_password_to_a_revoked_gateway(nodes, trusting):
    tls, revoke_gateway = trusting
    with Client(nodes.addresses["gateway"], tls) as client:
        client.login("alice", "alice123")
        revoke_gateway()
        for call in (client.history_page, lambda: client.login("alice", "alice123")):
            with pytest.raises(TlsError):
                call()


async def test_a_client_stops_waiting_for_a_revoked_gateway(nodes, trusting):
    tls, revoke_gateway = trusting
    async with AsyncClient(nodes.addresses["gateway"], tls) as client:
        await client.login("alice", "alice123")
        request = PaymentOrder(new_payment_id(), "alice@ICICI", "bob@HDFC", 1, "INR")
        await client.send(request)
        nodes.kill("gateway", signal.SIGSTOP)
        try:
            paying = asyncio.create_task(client.send(replace(request, payment_id=new_payment_id()), 20))
            await until(client._batcher._has_in_flight)
            revoke_gateway()
            with pytest.raises(OutcomeUnknown, match="was revoked"):
                await paying
        finally:
            nodes.kill("gateway", signal.SIGCONT)


def idle_requests(stop):
    stop.wait(20)
    yield bank_pb2.TransactRequest()


def test_a_missing_or_invalid_revocation_list_readmits_nobody(nodes):
    shell = nodes.authority.identity(PeerKind.CLIENT, "shell")
    with nodes.client("alice") as alice:
        revoke(nodes, shell)
        wait_until(lambda: is_denied(alice), "rejected")
        for damage in (nodes.revoked.unlink, lambda: swap_in(nodes.revoked, b"{}")):
            damage()
            wait_until(lambda: bool(nodes.status("gateway").warnings), "a warning")
            assert is_denied(alice)
    nodes.kill("gateway")
    assert nodes.spawn("gateway").wait(DEADLINE_S) == 78
    assert nodes.revoked.name in nodes.stderr("gateway")


def test_a_revocation_applies_even_while_the_nodes_own_key_is_unusable(nodes):
    shell, key = nodes.authority.identity(PeerKind.CLIENT, "shell"), nodes.leafs["gateway"].key
    with nodes.client("alice") as alice:
        key.chmod(0o644)
        try:
            wait_until(lambda: nodes.status("gateway").warnings, "a warning")
            revoke(nodes, shell)
            wait_until(lambda: is_denied(alice), "rejected")
            assert "file_unusable" in warning_codes(nodes.status("gateway"))
        finally:
            key.chmod(0o600)


def is_denied(caller):
    try:
        caller.balance("ICICI")
    except grpc.RpcError as error:
        return error.code() is CODE.PERMISSION_DENIED
    return False


def is_connected(nodes, name):
    status = nodes.status("gateway")
    return status is not None and any(bank.name == name and bank.is_connected for bank in status.gateway.banks)
