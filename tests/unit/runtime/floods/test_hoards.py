"""A client that fills a node's memory is disconnected before that is full, and nobody else is."""

import asyncio
import socket
from contextlib import ExitStack
from itertools import chain, repeat

import pytest

from interbank.v1 import payment_pb2 as pb
from nodes.rpc.floods import hoards
from nodes.rpc.floods.hoards import Held, Hoards, find_hoards
from tests.integration.security.raw_http2 import (
    END_HEADERS,
    HEADERS,
    TAKE_NOTHING,
    ask_health,
    call_headers,
    frame,
)
from tests.support.watching import until
from tests.unit.runtime.served import LOGGED_IN, pay, target_of

MB = 1024 * 1024
AT_ONCE = {"_GROWN_BY": -1, "_LOOK_EVERY_S": 0, "_STILL_FOR_S": 0}


@pytest.fixture
def server():
    """Yield a port of this process, and a function that connects to it and returns (far end, near end)."""
    with ExitStack() as held, socket.create_server(("127.0.0.1", 0)) as listening:

        def connect():
            far = held.enter_context(socket.create_connection(listening.getsockname(), timeout=5))
            near = held.enter_context(listening.accept()[0])
            return far, near

        yield listening.getsockname()[1], connect


def carry(sender, receiver, size):
    """Send this many bytes, and receive them."""
    for _ in range(0, size, 65536):
        sender.sendall(bytes(65536))
        assert len(receiver.recv(65536, socket.MSG_WAITALL)) == 65536


def address_of(line):
    return line[0].getsockname()


def peer_of(line):
    return "ipv4:{}:{}".format(*address_of(line))


# -- endless requests ----------------------------------------------------------


def test_received_requests_and_the_nodes_own_calls_do_not_count_as_held(server):
    port, connect = server
    hoarder, busy, own = connect(), connect(), connect()
    held = Hoards()
    carry(*hoarder, 2 * MB)
    carry(*busy, 2 * MB)
    carry(*reversed(own), 2 * MB)
    held.asked(peer_of(busy), pb.LoginRequest(user="x" * 2 * MB))
    assert {address: each.size for address, each in held.measure(port).items()} == {
        address_of(hoarder): 2 * MB,
        address_of(busy): 0,
        address_of(own): 0,
    }


def test_earlier_requests_do_not_hide_what_is_held_later(server):
    port, connect = server
    caller = connect()
    held = Hoards()
    for _ in range(50_000):
        held.asked(peer_of(caller), pb.LoginRequest())
    held.measure(port)
    carry(*caller, 2 * MB)
    assert held.measure(port)[address_of(caller)].size == 2 * MB


async def test_metadata_does_not_count_as_held(server):
    port, connect = server
    caller = connect()
    held = Hoards()
    carry(*caller, MB)
    held.opened(MB)
    held.known(peer_of(caller))
    assert held.measure(port)[address_of(caller)] == Held(MB, 0, MB)


def test_closed_connections_are_forgotten(server):
    port, _ = server
    held = Hoards()
    held.asked("ipv4:127.0.0.1:1", pb.LoginRequest())
    held.measure(port)
    assert not held._requests


def test_hoards_are_the_largest_connections_with_little_received_until_the_rest_is_small():
    before = {"large": Held(80 * MB, 0), "busy": Held(90 * MB, 0), "small": Held(MB, 0), "gone": Held(MB, 0)}
    now = {
        "large": Held(90 * MB, 4 * MB),
        "busy": Held(94 * MB, 6 * MB),
        "small": Held(MB, 0),
        "new": Held(200 * MB, 0),
    }
    assert find_hoards(before, now) == {"large": 86 * MB}
    many = {str(number): Held(MB, 0) for number in range(100)}
    assert len(find_hoards(many, many)) == 36
    assert not find_hoards({}, now)


async def test_a_hoarder_is_disconnected_and_others_stay(server, monkeypatch):
    for name, value in AT_ONCE.items():
        monkeypatch.setattr(hoards, name, value)
    port, connect = server
    hoarder, small = connect(), connect()
    carry(*hoarder, 70 * MB)
    carry(*small, 10 * MB)
    told = asyncio.Queue()
    watching = asyncio.create_task(Hoards().watch_requests(port, lambda *ended: told.put_nowait(ended)))
    async with asyncio.timeout(10):
        assert await told.get() == ([address_of(hoarder)], 70 * MB)
    watching.cancel()
    assert hoarder[1].recv(1) == b"", "gRPC finds it closed"
    carry(*small, MB)


async def test_a_hoard_that_comes_between_two_measurements_is_found_by_the_next(monkeypatch):
    sizes, hoarder = chain([100, 229], repeat(529)), ("127.0.0.1", 1)
    received = chain([{}], repeat({hoarder: 300 * MB}))
    replaced = {"read_size": lambda: next(sizes) * MB, "read_received": lambda _: next(received)}
    for name, value in (replaced | {"_LOOK_EVERY_S": 0, "_STILL_FOR_S": 0}).items():
        monkeypatch.setattr(hoards, name, value)
    told = asyncio.Queue()
    watching = asyncio.create_task(Hoards().watch_requests(50051, lambda *ended: told.put_nowait(ended)))
    async with asyncio.timeout(10):
        assert await told.get() == ([hoarder], 300 * MB)
    watching.cancel()


async def test_connections_are_measured_only_once_the_process_has_grown_much(monkeypatch):
    sizes = iter([100, 100, 227, 229, 229, 300, 150, 279, 279, 150])
    looked_at = []
    ends = asyncio.Event()

    def read_size():
        size = next(sizes, None)
        if size is None:
            ends.set()
        return (size or 0) * MB

    def look(port):
        looked_at.append(port)
        return {}

    for name, value in {
        "_LOOK_EVERY_S": 0,
        "_STILL_FOR_S": 0,
        "read_size": read_size,
        "read_received": look,
    }.items():
        monkeypatch.setattr(hoards, name, value)
    watching = asyncio.create_task(Hoards().watch_requests(50051, lambda *_: None))
    async with asyncio.timeout(10):
        await ends.wait()
    watching.cancel()
    assert looked_at == [50051] * 4


async def test_after_a_hoard_callers_are_identified_before_their_requests_are_read(server, monkeypatch):
    for name, value in AT_ONCE.items():
        monkeypatch.setattr(hoards, name, value)
    port, connect = server
    carry(*connect(), 70 * MB)
    held, has_ended = Hoards(), asyncio.Event()
    assert not held.opened(0)
    watching = asyncio.create_task(held.watch_requests(port, lambda *_: has_ended.set()))
    async with asyncio.timeout(10):
        await has_ended.wait()
    watching.cancel()
    assert held.opened(0)


# -- unread responses ----------------------------------------------------------


async def test_a_client_that_reads_no_responses_is_disconnected_and_others_stay(served, monkeypatch):
    for name, value in {"_LOOK_EVERY_S": 0, "_STILL_FOR_S": 0.1, "_UNTAKEN_MAX": 50}.items():
        monkeypatch.setattr(hoards, name, value)
    target = target_of(served, "hoarder")

    def hoard():
        with target.http2() as few, target.http2() as many:
            few.send(TAKE_NOTHING + ask_health(10))
            many.send(TAKE_NOTHING + ask_health(60))
            return many.is_sent_away(), few.attend()

    async with served.client() as channel:
        hoarding = asyncio.create_task(asyncio.to_thread(hoard))
        while not hoarding.done():
            await pay(channel, LOGGED_IN)
    assert await hoarding == (True, True)
    line = served.lines("hoard_ended")[0]
    assert line["connections"] == 1
    assert 40 < line["answers"] <= 60


# -- calls without a request ---------------------------------------------------


async def test_callers_are_identified_early_while_many_calls_have_no_request():
    held, told = Hoards(), []

    async def call(*, asks):
        told.append(held.opened(0))
        if asks:
            held.known("ipv4:127.0.0.1:1")
        else:
            await asyncio.Event().wait()

    silent = []
    for _ in range(200):
        silent.append(asyncio.create_task(call(asks=False)))
        await asyncio.gather(*(call(asks=True) for _ in range(11)))
    assert 2300 < told.index(True) < 2400
    for each in silent:
        each.cancel()
    await asyncio.wait(silent)
    await call(asks=True)
    assert told[-1], "who takes calls back has them ask nothing either"


async def test_a_server_knows_which_calls_have_no_request_yet(served):
    def begin():
        with target_of(served, "mallory").http2() as line:
            headers = call_headers("PaymentService/Pay")
            line.send(frame(HEADERS, headers, flags=END_HEADERS, stream=1))
            return line.is_answered()

    held = served.server._floods._hoards
    silent = asyncio.create_task(asyncio.to_thread(begin))
    await until(lambda: len(held._unasked) == 1)
    async with served.client() as channel:
        for _ in range(5):
            await pay(channel, LOGGED_IN)
    assert len(held._unasked) == 1
    await until(lambda: not held._untaken)
    await served.server.stop(0)
    await silent
