"""A port is closed to a host from which a client that is cut off keeps reconnecting, and to nobody else."""

import asyncio
import itertools
import socket
import time
from contextlib import ExitStack

import pytest

from nodes.rpc.floods import door
from nodes.rpc.floods.connections import find_listeners
from nodes.rpc.floods.door import Door, Newcomers, find_place
from tests.support.watching import wait_until
from tests.unit.runtime.filters import needs_filters


def come(newcomers, host, ports):
    return [port for port in ports if newcomers.came((host, port))]


def test_a_host_with_too_many_new_connections_is_reported_and_others_are_not(clock):
    newcomers = Newcomers(clock)
    assert come(newcomers, "10.0.0.1", range(6)) == [4, 5]
    assert not come(newcomers, "10.0.0.2", range(4))


def test_a_connection_counts_once_however_many_calls_it_carries(clock):
    newcomers = Newcomers(clock)
    for _ in range(100):
        assert not come(newcomers, "10.0.0.1", range(4))


def test_connections_are_forgotten_over_time(clock):
    newcomers = Newcomers(clock)
    for port in range(1000):
        assert not newcomers.came(("10.0.0.1", port))
        clock.now_s += 20
    assert come(newcomers, "10.0.0.1", range(1000, 1020))


def test_a_distrusted_host_is_reported_at_its_next_connection_until_time_has_passed(clock):
    newcomers = Newcomers(clock)
    come(newcomers, "10.0.0.1", range(100))
    newcomers.distrust("10.0.0.1")
    assert come(newcomers, "10.0.0.1", range(1000, 1002)) == [1000, 1001]
    newcomers.distrust("10.0.0.1")
    clock.now_s += 80
    assert not come(newcomers, "10.0.0.1", range(2000, 2004))


def test_a_host_is_shut_out_twice_as_long_each_time_up_to_a_limit(clock):
    newcomers = Newcomers(clock)
    shut_for_s = []
    for _ in range(5):
        shut_for_s.append(newcomers.shut_out("10.0.0.1"))
        clock.now_s += shut_for_s[-1]
    assert shut_for_s == [3, 6, 12, 24, 24]
    assert newcomers.shut_out("10.0.0.2") == 3
    clock.now_s += 300
    assert newcomers.shut_out("10.0.0.1") == 3


def test_the_number_of_remembered_hosts_and_connections_is_bounded(clock):
    newcomers = Newcomers(clock)
    for number in range(20_000):
        newcomers.came((f"10.0.{number % 200}.1", number))
    assert len(newcomers._lines) == 5000
    assert len(newcomers._comes) == 64


def test_a_host_that_connects_from_another_address_each_time_is_reported(clock):
    newcomers = Newcomers(clock)
    assert [newcomers.came((f"2001:db8::{number}", 1000)) for number in range(6)] == [False] * 4 + [True] * 2
    clock.now_s += 80
    newcomers.distrust(find_place("2001:db8::1"))
    assert newcomers.came(("2001:db8::7", 1000))


def test_all_addresses_of_one_host_count_as_one():
    assert find_place("2001:db8::1") == find_place("2001:db8::ffff:0:1") != find_place("2001:db8:0:1::1")
    assert find_place("10.0.0.1") != find_place("10.0.0.2")


class Visited:
    """A listening port with a door, and clients that connect to it."""

    def __init__(self, address, held):
        is_6 = ":" in address
        self.address = address
        self.held = held
        family = socket.AF_INET6 if is_6 else socket.AF_INET
        listening = socket.create_server((address, 0), family=family, dualstack_ipv6=address == "::")
        self.listening = held.enter_context(listening)
        self.port = listening.getsockname()[1]
        self.told = []
        self.door = Door(lambda host, _: self.told.append(host))
        self.door.port = self.port

    def connect(self, host, *, source=None):
        """Start to connect; `is_in` says whether that has succeeded."""
        line = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
        self.held.enter_context(line)
        if source is not None:
            line.bind((source, 0))
        line.setblocking(False)
        line.connect_ex((host, self.port))
        return line

    def annoy(self, host):
        for port in range(20):
            self.door.came((host, port))


def is_in(line):
    try:
        line.getpeername()
    except OSError:
        return False
    return True


@pytest.fixture(params=[("127.0.0.1", "127.0.0.1"), ("::1", "::1"), ("::", "127.0.0.1"), ("::", "::1")])
async def visited(request, monkeypatch):
    monkeypatch.setattr(door, "_SHUT_S", 0.5)
    listens_on, host = request.param
    with ExitStack() as held:
        visited = Visited(listens_on, held)
        visited.host = host
        yield visited


@needs_filters
async def test_a_host_that_is_shut_out_can_connect_once_the_door_opens_again(visited):
    before = visited.connect(visited.host)
    wait_until(lambda: is_in(before), "a connection")
    accepted, _ = visited.listening.accept()
    visited.annoy(visited.host)
    assert visited.told == [find_place(visited.host)]
    meanwhile = visited.connect(visited.host)
    before.sendall(b"still here")
    assert accepted.recv(100) == b"still here"
    accepted.close()
    assert not is_in(meanwhile)
    while visited.door._shut_to:  # noqa: ASYNC110 - only the kernel knows when it opens
        await asyncio.sleep(0.01)
    after = visited.connect(visited.host)
    wait_until(lambda: is_in(after), "a connection after that")
    wait_until(lambda: is_in(meanwhile), "TCP tries again")


async def test_no_call_closes_the_door_again_right_after_its_longest_closure(monkeypatch):
    monkeypatch.setattr(door, "_SHUT_MAX_S", 0.01)
    monkeypatch.setattr(door, "_OPEN_MIN_S", 0.5)
    front, ports = Door(lambda *_: None), itertools.count()

    async def annoy_while(is_shut):
        async with asyncio.timeout(20):
            while bool(front._shut_to) is is_shut:
                await asyncio.sleep(0)
                front.came(("10.0.0.1", next(ports)))
        return time.monotonic()

    shut_s = await annoy_while(is_shut=False)
    await annoy_while(is_shut=True)
    assert await annoy_while(is_shut=False) - shut_s >= 0.5


async def test_other_hosts_can_connect_while_one_is_shut_out(visited):
    visited.annoy("10.0.0.1")
    visited.annoy("2001:db8::1")
    line = visited.connect(visited.host)
    wait_until(lambda: is_in(line), "a connection")


@needs_filters
async def test_many_hosts_can_be_shut_out_at_once_but_not_any_number():
    with ExitStack() as held:
        visited = Visited("127.0.0.1", held)
        for number in range(2, 100):
            visited.annoy(f"127.0.0.{number}")
        assert len(visited.told) == 64
        shut_to = visited.connect("127.0.0.1", source="127.0.0.65")
        open_to = visited.connect("127.0.0.1", source="127.0.0.66")
        wait_until(lambda: is_in(open_to), "a connection")
        assert not is_in(shut_to)


async def test_a_port_without_a_listener_is_shut_to_nobody():
    told = []
    front = Door(lambda host, _: told.append(host))
    with socket.socket() as line:
        line.bind(("127.0.0.1", 0))
        front.port = line.getsockname()[1]
        assert not list(find_listeners(front.port))
        for port in range(20):
            front.came(("127.0.0.1", port))
    assert told == []
