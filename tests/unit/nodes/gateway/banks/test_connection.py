"""The connection to a bank: it reconnects at a bounded rate, and switches streams when certificates change."""

import asyncio
import gc
from types import SimpleNamespace
from weakref import ref

import pytest
from msgspec.structs import replace
from tenacity import wait_fixed, wait_none

from interbank.deadlines import deadlines
from interbank.v1 import bank_pb2 as pb
from interbank.v1 import payment_pb2
from nodes.common.tasks import cancel_all
from nodes.core.history.hash_chain import genesis_head
from nodes.core.models import DecisionMessage
from nodes.gateway.banks import connection as connection_module
from nodes.gateway.banks.connection import BankConnection, fan_out
from nodes.gateway.banks.handshake import DivergenceCheck
from nodes.gateway.banks.stream import Batch
from nodes.rpc.clock_service import describe_time
from tests.support.logs import SILENT
from tests.support.timing import run_ready_tasks, until
from tests.unit.nodes.gateway.banks.fake_bank import FakeChannel

EMPTY = Batch([], [], genesis_head("gateway"))
DECISION = replace(EMPTY, decisions=[DecisionMessage(bytes(16), "alice", 1, commit=True)])
NEVER = wait_fixed(3600)


class Peer:
    """Both ends of a running connection: the bank's channels, and the engine that gets its events."""

    def __init__(self, state):
        self.channels = []
        self.events = []
        self.handshake = pb.CompareHeadsResponse(time=describe_time())
        self.divergence = DivergenceCheck()
        self._state = state
        self.connection = BankConnection("HDFC", self._open_channel, self, SILENT, token_keys=list)
        self.connection.dial("localhost:1")
        self.running = asyncio.create_task(self.connection.run())

    def _open_channel(self, _, address):
        self.channels.append(FakeChannel(address))
        self.channels[-1].responses["CompareHeads"] = self.handshake
        return self.channels[-1]

    async def opening(self, count):
        """Return channel number ``count`` once the gateway waits for its opening message."""
        await until(lambda: len(self.channels) == count and self.channels[-1].is_streaming)
        return self.channels[-1]

    async def accept(self, count):
        channel = await self.opening(count)
        channel.respond(pb.TransactResponse())
        await run_ready_tasks()
        return channel

    def query(self, function):
        return function(self._state)

    def record_bank_time(self, bank, sample):
        pass

    def bank_connected(self, *_):
        self.events.append("connected")
        self.connection.send(EMPTY)

    def bank_disconnected(self, _):
        self.events.append("disconnected")

    def bank_responded(self, *_):
        self.events.append("responded")


@pytest.fixture
async def peer(state, monkeypatch):
    for backoff in ("_DIAL_BACKOFF", "_FLAPPING_BACKOFF", "_RENEWAL_BACKOFF"):
        monkeypatch.setattr(connection_module, backoff, wait_none())
    monkeypatch.setattr(connection_module, "_DIAL_INTERVAL_MIN_S", 0)
    peer = Peer(state)
    yield peer
    assert not peer.running.done() or peer.running.cancelled()
    await cancel_all(peer.running)


async def test_a_lost_stream_is_reported_and_reopened_at_the_newest_address(peer):
    first = await peer.accept(1)
    peer.connection.dial("localhost:2")
    first.hang_up()
    second = await peer.accept(2)
    assert (first.is_closed, second.address) == (True, "localhost:2")
    assert peer.events == ["connected", "disconnected", "connected"]


async def test_an_unreachable_bank_is_dialed_until_it_is_back(peer):
    (await peer.opening(1)).hang_up()
    peer.handshake = ConnectionError("refused")
    await until(lambda: len(peer.channels) > 100)
    assert (peer.connection.attempted.is_set(), peer.connection.last_error) == (True, "refused")
    assert all(channel.is_closed for channel in peer.channels[:-1])
    peer.handshake = pb.CompareHeadsResponse(time=describe_time())
    await until(lambda: peer.channels[-1].is_streaming)
    await peer.accept(len(peer.channels))
    assert (peer.connection.is_connected, peer.connection.last_error) == (True, "")


async def test_a_bank_that_does_not_report_its_time_gets_no_stream(peer):
    (await peer.opening(1)).hang_up()
    peer.handshake = pb.CompareHeadsResponse()
    await until(lambda: len(peer.channels) > 3)
    assert not any(channel.is_streaming for channel in peer.channels[1:])
    assert "time" in peer.connection.last_error


async def test_a_registration_cuts_the_backoff_short_but_not_the_minimum_interval(peer, monkeypatch):
    monkeypatch.setattr(connection_module, "_DIAL_BACKOFF", NEVER)
    (await peer.accept(1)).hang_up()
    (await peer.opening(2)).hang_up()
    await run_ready_tasks()
    assert len(peer.channels) == 2
    peer.connection.dial("localhost:1")
    monkeypatch.setattr(connection_module, "_DIAL_INTERVAL_MIN_S", 3600)
    (await peer.opening(3)).hang_up()
    await run_ready_tasks()
    peer.connection.dial("localhost:1")
    await run_ready_tasks()
    assert len(peer.channels) == 3


@pytest.mark.parametrize("opening", [pb.TransactResponse(), None], ids=["hangs up", "sends a malformed opening"])
async def test_a_registration_does_not_cut_short_the_backoff_of_a_flapping_bank(state, monkeypatch, opening):
    monkeypatch.setattr(connection_module, "_FLAPPING_BACKOFF", NEVER)
    monkeypatch.setattr(connection_module, "_DIAL_INTERVAL_MIN_S", 0)
    monkeypatch.setattr(connection_module, "_STABLE_AFTER_S", 3600)
    peer = Peer(state)
    channel = await peer.opening(1)
    channel.respond(opening)
    channel.hang_up()
    await until(lambda: peer.connection.last_error)
    peer.connection.dial("localhost:1")
    await run_ready_tasks()
    assert len(peer.channels) == 1
    await cancel_all(peer.running)


async def test_a_renewal_switches_streams_without_a_disconnect(peer):
    old = await peer.accept(1)
    peer.connection.renew()
    await peer.opening(2)
    assert (peer.connection.is_connected, peer.connection.has_stale_stream) == (True, True)
    peer.connection.renew()
    await peer.accept(2)
    assert peer.connection.has_stale_stream, "that stream was opened before the second renewal"
    new = await peer.accept(3)
    assert not peer.connection.has_stale_stream
    peer.connection.send(DECISION)
    await until(lambda: new.requests)
    assert (old.requests, old.is_done_writing, peer.events) == ([], True, ["connected"] * 3)


async def test_a_query_after_a_renewal_waits_for_the_decisions_on_the_replaced_stream(peer, monkeypatch):
    monkeypatch.setattr(deadlines, "peer_call_s", 3600)
    old = await peer.accept(1)
    peer.connection.renew()
    await peer.opening(2)
    peer.connection.send(DECISION)
    await peer.accept(2)
    await until(lambda: old.requests)
    flush = asyncio.create_task(peer.connection.flush())
    await run_ready_tasks()
    assert not flush.done()
    old.acknowledge()
    await asyncio.wait_for(flush, 20)


async def test_a_failed_renewal_keeps_the_old_stream_and_is_retried(peer):
    await peer.accept(1)
    peer.connection.renew()
    (await peer.opening(2)).hang_up()
    await peer.opening(3)
    assert peer.connection.has_stale_stream
    assert "closed the stream" in peer.connection.last_error
    await peer.accept(3)
    assert (peer.connection.has_stale_stream, peer.connection.last_error) == (False, "")


async def test_a_bank_that_keeps_its_revoked_certificate_is_disconnected(peer):
    old = await peer.accept(1)
    peer.connection.renew(within_s=0)
    await until(lambda: old.is_closed and not peer.connection.is_connected)


async def test_a_revocation_also_ends_a_replaced_stream_that_is_still_draining(peer, monkeypatch):
    monkeypatch.setattr(deadlines, "peer_call_s", 3600)
    old = await peer.accept(1)
    peer.connection.renew()
    await peer.accept(2)
    await until(lambda: old.is_done_writing)
    peer.connection.renew(within_s=0)
    await until(lambda: not peer.connection.is_connected)
    await until(lambda: old.is_closed)
    assert old.close_grace_s is None


async def test_a_replacement_does_not_prolong_the_stream_of_a_revoked_bank(peer, monkeypatch):
    monkeypatch.setattr(deadlines, "peer_call_s", 3600)
    old, timers = await peer.accept(1), []
    with monkeypatch.context() as patched:
        patched.setattr(asyncio.get_running_loop(), "call_later", lambda _, *call: timers.append(call))
        peer.connection.renew(within_s=0.4)
    new = await peer.accept(2)
    for callback, *arguments in timers:
        callback(*arguments)
    await run_ready_tasks()
    assert (old.is_closed, new.is_closed, peer.connection.is_connected) == (True, False, True)


async def test_a_stream_that_was_opening_when_the_bank_was_revoked_is_not_used(peer):
    old = await peer.opening(1)
    peer.connection.renew(within_s=0)
    old.respond(pb.TransactResponse())
    await peer.opening(2)
    assert (old.is_closed, peer.events) == (True, [])
    await peer.accept(2)
    assert peer.connection.is_connected


async def test_a_revocation_ends_a_handshake_that_the_bank_leaves_unanswered(peer):
    old = await peer.accept(1)
    peer.handshake = asyncio.Future()
    old.hang_up()
    await until(lambda: len(peer.channels) == 2 and peer.channels[1].calls)
    peer.handshake = pb.CompareHeadsResponse(time=describe_time())
    peer.connection.renew(within_s=0)
    await peer.accept(3)
    assert (peer.channels[1].is_closed, peer.connection.is_connected) == (True, True)


async def test_an_answer_that_arrives_after_its_stream_was_revoked_is_discarded(peer):
    old = await peer.accept(1)
    answer = old.responses["GetBalances"] = asyncio.Future()
    peer.connection.send(DECISION)
    query = asyncio.create_task(peer.connection.get_balances("alice"))
    await until(lambda: old.requests)
    old.acknowledge()
    await until(lambda: "GetBalances" in old.calls)
    peer.connection.renew(within_s=0)
    await until(lambda: old.is_closed)
    answer.set_result(pb.GetBalancesResponse())
    with pytest.raises(ConnectionError, match="revoked"):
        await query


async def test_a_stream_that_was_opening_when_the_gateways_database_proved_stale_is_not_used(peer):
    await peer.opening(1)
    peer.divergence.gateway_error = "its database is stale"
    assert (await peer.accept(1)).is_closed
    await until(lambda: peer.connection.divergence == "its database is stale")
    assert peer.events == []


@pytest.mark.parametrize("rounds", range(8))
async def test_cancelling_at_any_moment_closes_the_channel(peer, rounds):
    channel = await peer.opening(1)
    channel.respond(pb.TransactResponse())
    await run_ready_tasks(rounds)
    await asyncio.wait_for(cancel_all(peer.running), 20)
    assert channel.is_closed


async def test_a_lost_channel_is_freed_without_the_garbage_collector(peer):
    """The collector rarely runs in a node, and the socket would stay open until then."""
    gc.disable()
    try:
        lost = ref(await peer.accept(1))
        lost().hang_up()
        await peer.opening(2)
        del peer.channels[0]
        assert lost() is None
    finally:
        gc.enable()


async def test_a_query_waits_for_earlier_decisions(peer):
    channel = await peer.accept(1)
    peer.connection.send(DECISION)
    query = asyncio.create_task(peer.connection.get_balances("alice"))
    flush = asyncio.create_task(peer.connection.flush())
    await run_ready_tasks()
    assert ("GetBalances" in channel.calls, flush.done()) == (False, False)
    channel.acknowledge()
    assert await asyncio.gather(query, flush) == [pb.GetBalancesResponse(), None]


async def test_a_query_fails_if_the_bank_does_not_catch_up(peer, monkeypatch):
    monkeypatch.setattr(deadlines, "peer_call_s", 0)
    await peer.accept(1)
    peer.connection.send(DECISION)
    with pytest.raises(ConnectionError, match="HDFC did not respond"):
        await peer.connection.get_transactions(bytes(16))


@pytest.mark.parametrize("rounds", range(8))
async def test_a_query_at_any_moment_of_a_disconnect_succeeds_or_raises_connection_error(peer, rounds):
    await peer.accept(1)
    peer.connection.disconnect("the bank is gone")
    await run_ready_tasks(rounds)
    responses, errors = await fan_out([peer.connection], lambda each: each.get_transactions(bytes(16)))
    assert [*responses, *errors] == ["HDFC"]


async def test_an_invalid_balance_is_not_passed_on(peer):
    channel = await peer.accept(1)
    channel.responses["GetBalances"] = pb.GetBalancesResponse(balances=[payment_pb2.Balance(account="bob@SBI")])
    with pytest.raises(ConnectionError, match="sent an invalid response"):
        await peer.connection.get_balances("alice")


async def test_fan_out_separates_unavailable_banks_but_hides_no_bug():
    async def query(bank):
        if bank.error:
            raise bank.error
        return bank.name.lower()

    banks = [SimpleNamespace(name="HDFC", error=None), SimpleNamespace(name="SBI", error=ConnectionError("down"))]
    assert await fan_out(banks, query) == ({"HDFC": "hdfc"}, {"SBI": "down"})
    with pytest.raises(ZeroDivisionError):
        await fan_out([SimpleNamespace(name="HDFC", error=ZeroDivisionError())], query)
