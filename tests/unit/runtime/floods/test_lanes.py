"""A flood waits in a queue of its own, not in that of clients that were there before it."""

import asyncio
import os
import socket
from contextlib import AsyncExitStack, ExitStack

import pytest

from interbank.names import PeerKind
from nodes.common import fd_limit as descriptors
from nodes.common.errors import TransientError
from nodes.rpc.floods import intake, lanes, right_of_way
from nodes.rpc.floods.lanes import Homes, current_lane
from nodes.rpc.server import NodeServer
from tests.integration.security.raw_http2 import END_HEADERS, HEADERS, call_headers, frame
from tests.unit.runtime.served import LOGGED_IN, Payments, Served, login, pay, target_of


def settle(homes, name, now_s, count=4, *, has_few=True):
    """Let a certificate call on a new connection; return the lane that it got."""
    lane = homes.find_emptiest([False] * count, now_s)
    homes.called(name, lane, now_s, is_client=True, has_few=has_few)
    return lane


def test_each_certificate_gets_a_lane_of_its_own_while_there_are_enough_and_then_they_share_evenly():
    homes = Homes()
    assert [settle(homes, f"shop-{number}", 0) for number in range(8)] == [0, 1, 2, 3, 0, 1, 2, 3]


@pytest.mark.parametrize("others", range(12))
@pytest.mark.parametrize("pause_s", [0.01, 1.5])
def test_a_flooder_that_connects_again_and_again_reaches_two_lanes(others, pause_s):
    homes, now_s, reached = Homes(), 0.0, set()
    settled = {f"shop-{number}": settle(homes, f"shop-{number}", now_s) for number in range(others)}
    for _ in range(300):
        now_s += pause_s
        for name, lane in settled.items():
            homes.called(name, lane, now_s, is_client=True)
        reached.add(settle(homes, "mallory", now_s, has_few=False))
    assert len(reached) == 2
    assert others > 2 or reached.isdisjoint(settled.values())


def test_further_connections_of_a_client_keep_newcomers_out_of_their_lanes_too():
    homes = Homes()
    assert [settle(homes, name, 0) for name in ("shop", "shop", "shop", "mallory")] == [0, 1, 2, 3]


def test_no_number_of_connections_leads_into_the_lane_that_a_client_at_work_has_to_itself():
    homes = Homes()
    own = settle(homes, "alice", 0)
    for number in range(100):
        homes.called("alice", own, number / 3, is_client=True)
        assert settle(homes, "mallory", number / 3) != own


def test_new_connections_join_nodes_before_idle_clients_and_these_before_clients_at_work():
    homes = Homes()
    homes.called("at work", 0, 60, is_client=True)
    for name in ("idle", "asleep"):
        homes.called(name, 1, 0, is_client=True)
    assert homes.find_emptiest([False] * 2, 60) == 1
    for bank in ("HDFC", "ICICI", "SBI"):
        homes.called(bank, 2, 60, is_client=False)
    assert [homes.find_emptiest([False] * count, 60) for count in (3, 4)] == [2, 3]


def test_new_connections_avoid_a_flooded_lane_but_never_for_that_of_a_client_at_work():
    homes = Homes()
    settle(homes, "alice", 0)
    assert [homes.find_emptiest([False, True, last], 0) for last in (False, True)] == [2, 1]


def test_the_lane_of_a_certificate_that_has_left_is_free_again():
    homes = Homes()
    settle(homes, "alice", 0)
    assert [homes.find_emptiest([False] * 2, now_s) for now_s in (299, 300)] == [1, 0]


def test_a_flooder_with_the_certificate_of_a_client_that_pauses_does_not_get_its_lane():
    homes = Homes()
    own = settle(homes, "shell", 0)
    settle(homes, "shell", 2)
    assert settle(homes, "shell", 2, has_few=False) != own


def test_a_certificate_moves_with_its_new_connection_once_the_old_one_is_silent():
    homes = Homes()
    settle(homes, "alice", 0)
    moved = [homes.called("alice", 1, now_s, is_client=True, has_few=False) for now_s in (0.9, 1.0, 1.1)]
    assert moved == [False, True, False]
    assert homes.find_emptiest([False] * 2, 1.1) == 0


@pytest.fixture
def taken(monkeypatch):
    """Return the lane of each payment that a `Served` takes, in order."""
    taken, take = [], Payments.Pay

    async def note(self, request, context):
        taken.append(current_lane.get())
        return await take(self, request, context)

    monkeypatch.setattr(Payments, "Pay", note)
    return taken


def dial_as(served, name):
    return served.dial(served.authority.tls(PeerKind.CLIENT, name))


async def connect(held, served, name):
    """Return a channel of that client, on which it has paid once."""
    channel = await held.enter_async_context(dial_as(served, name))
    await pay(channel, LOGGED_IN)
    return channel


async def test_a_call_is_served_before_hundreds_that_came_earlier_on_younger_connections(taken, served):
    async with AsyncExitStack() as held:
        alice = await connect(held, served, "alice")
        flooding = [await held.enter_async_context(dial_as(served, "mallory")) for _ in range(8)]
        await asyncio.gather(*(channel.channel_ready() for channel in flooding))
        await asyncio.gather(*(pay(channel, LOGGED_IN) for channel in flooding))
        [own, *others] = taken
        assert own not in others
        taken.clear()
        flood = [pay(channel, LOGGED_IN) for channel in flooding for _ in range(75)]
        await flood[0]
        before = len(taken)
        await pay(alice, LOGGED_IN)
        await asyncio.gather(*flood)
    assert taken.index(own) - before < (len(flood) - before) / 2


async def test_grpc_hands_over_no_call_of_a_flooded_lane_until_that_of_another_client_has_ended(
    served, monkeypatch
):
    for name in ("_SERVED_WITHIN_S", "_HELD_AT_ONCE_S", "_REMEMBERED_FOR_S"):
        monkeypatch.setattr(intake, name, 600)
    for name in ("_HALVED_AFTER_S", "_CLAIM_MIN_S", "_CLAIM_MAX_S"):
        monkeypatch.setattr(right_of_way, name, 600)
    served.payments.is_slow = True
    async with AsyncExitStack() as held:
        alice = await connect(held, served, "alice")
        mallory = await held.enter_async_context(dial_as(served, "mallory"))
        slow = login(alice)
        await served.wait_for("request", 2)
        flood = [login(mallory) for _ in range(60)]
        await served.wait_for("request", 2 + 9)
        for _ in range(30):  # time enough to accept them all
            await connect(held, served, "alice")
        assert sum("mallory" in line["peer"] for line in served.lines("request")) < 20
        slow.cancel()
        await served.wait_for("request", 2 + 30 + len(flood))


async def test_new_connections_leave_a_lane_that_somebody_unknown_has_flooded(taken, served):
    with target_of(served, "mallory").http2() as line:
        headers = call_headers("PaymentService/Pay")
        line.send(b"".join(frame(HEADERS, headers, flags=END_HEADERS, stream=n) for n in range(1, 40, 2)))
        async with asyncio.timeout(10):
            while served.server._floods.lanes._open == 0:  # noqa: ASYNC110 - nothing announces it
                await asyncio.sleep(0.01)
        async with AsyncExitStack() as held:
            await connect(held, served, "alice")
    assert taken == [1]


async def test_every_lane_presents_a_new_certificate(taken, served):
    served.server.renew(renewed := served.authority.tls(PeerKind.GATEWAY))
    async with AsyncExitStack() as held:
        for number in range(8):
            assert await asyncio.to_thread(read_serial, served) == renewed.serial
            await connect(held, served, f"shop-{number}")
    assert taken == list(range(8))
    assert len(served.lines("certificate_served")) == 1


def read_serial(served):
    with target_of(served, "reader").tls() as line:
        return f"{int(line.getpeercert()['serialNumber'], 16):x}"


async def test_a_node_serves_in_one_lane_where_the_kernel_cannot_steer(taken, tmp_path, monkeypatch):
    def refuse(*_):
        raise PermissionError

    monkeypatch.setattr(lanes, "attach_choice", refuse)
    async with Served(tmp_path) as served, AsyncExitStack() as held:
        for name in ("alice", "bob"):
            await connect(held, served, name)
    assert taken == [0, 0]


async def test_new_connections_stay_in_their_lane_while_another_full_one_would_use_up_the_descriptors(
    taken, served, monkeypatch
):
    async with AsyncExitStack() as held:
        monkeypatch.setattr(descriptors, "_CONNECTIONS_MAX", 32)
        with ExitStack() as many:
            for _ in range(100):
                many.callback(os.close, os.open(os.devnull, os.O_RDONLY))
            for name in ("alice", "bob"):
                await connect(held, served, name)
        monkeypatch.setattr(descriptors, "_CONNECTIONS_MAX", 4096)
        for name in ("charlie", "dave"):
            await connect(held, served, name)
    assert taken[:2] == [0, 0]
    assert taken[3] != 0


async def test_a_second_node_cannot_join_the_port_even_if_it_was_free_when_it_looked(served, monkeypatch):
    async def take_for_free(listen):
        return listen

    monkeypatch.setattr("nodes.rpc.server.find_free_address", take_for_free)
    second = NodeServer(f"localhost:{served.server.port}", served.server.tls, served.server._log)
    with pytest.raises(TransientError, match="another process listens there"):
        await second.start()


async def test_a_node_that_is_stopping_takes_no_more_connections(tmp_path):
    async with Served(tmp_path) as served, served.client() as channel:
        served.payments.is_slow = True
        slow = login(channel)
        await served.wait_for("request")
        stopping = asyncio.create_task(served.server.stop(60))
        with pytest.raises(ConnectionError):  # noqa: PT012 - gRPC closes its sockets on another thread
            async with asyncio.timeout(10):
                while True:
                    socket.create_connection(("localhost", served.server.port)).close()
                    await asyncio.sleep(0.01)
        slow.cancel()
        await stopping
