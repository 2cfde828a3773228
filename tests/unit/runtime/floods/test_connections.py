"""A connection that is cut off goes dead and is reset later; neither its neighbours nor gRPC notice."""

import asyncio
import itertools
import os
import socket
import time
from contextlib import closing

import pytest

from nodes.rpc.floods import connections
from nodes.rpc.floods.connections import Cutter, parse_peer
from tests.support.watching import wait_until
from tests.unit.runtime.filters import needs_filters


@pytest.mark.parametrize(
    ("peer", "address"),
    [
        ("ipv4:127.0.0.1:50051", ("127.0.0.1", 50051)),
        ("ipv6:%5B::1%5D:50051", ("::1", 50051)),
        ("ipv6:[2001:db8::1]:1", ("2001:db8::1", 1)),
        ("ipv6:%5Bfe80::1%25eth0%5D:1", ("fe80::1", 1)),
        ("unix:/tmp/x", None),
        ("ipv4:127.0.0.1", None),
        ("", None),
    ],
)
def test_the_names_that_grpc_gives_to_peers_are_parsed(peer, address):
    assert parse_peer(peer) == address


@pytest.fixture(params=["127.0.0.1", "::1", "::ffff:127.0.0.1"])
def lines(request):
    """Two connections that this process has accepted, each as (far end, near end)."""
    dual = request.param.startswith("::ffff")
    family = socket.AF_INET6 if ":" in request.param else socket.AF_INET
    host = "::" if dual else request.param
    with socket.create_server((host, 0), family=family, dualstack_ipv6=dual) as listening:
        port = listening.getsockname()[1]
        pairs = []
        for _ in range(2):
            far = socket.create_connection(("127.0.0.1" if dual else request.param, port), timeout=5)
            near, _ = listening.accept()
            near.setblocking(False)
            pairs.append((far, near))
    yield pairs
    for far, near in pairs:
        far.close()
        near.close()


def cutter_of(lines, report):
    cutter = Cutter(report)
    cutter.port = lines[0][1].getsockname()[1]
    return cutter


def peer_of(far):
    host, port = far.getsockname()[:2]
    return f"ipv6:%5B{host}%5D:{port}" if ":" in host else f"ipv4:{host}:{port}"


@needs_filters
async def test_only_the_given_connection_goes_dead_and_is_reset_later(lines, monkeypatch):
    monkeypatch.setattr(connections, "SILENT_S", 0.3)
    told, cut = [], asyncio.Event()
    cutter = cutter_of(lines, lambda count: (told.append(count), cut.set()))
    (bad, bad_near), (good, good_near) = lines
    cutter.cut(parse_peer(peer_of(bad)))
    cutter.cut(parse_peer(peer_of(bad)))
    await asyncio.wait_for(cut.wait(), 10)
    assert told == [1]
    bad.sendall(b"more")
    good.sendall(b"more")
    wait_until(lambda: can_read(good_near), "what the good one sent")
    with pytest.raises(BlockingIOError):
        bad_near.recv(10)
    async with asyncio.timeout(10):
        assert await asyncio.get_running_loop().sock_recv(bad_near, 10) == b"", "gRPC finds it closed"
    bad_near.close()
    bad.setblocking(False)
    wait_until(lambda: is_reset(bad), "the reset")


def can_read(line):
    try:
        return line.recv(10) == b"more"
    except BlockingIOError:
        return False


def is_reset(line):
    try:
        return line.recv(10) == b""
    except BlockingIOError:
        return False
    except ConnectionResetError:
        return True


async def test_a_connection_that_is_gone_is_ignored(lines):
    told = []
    cutter = cutter_of(lines, told.append)
    gone = peer_of(lines[0][0])
    for line in lines[0]:
        line.close()
    cutter.cut(parse_peer(gone))
    cutter._cut_all()
    assert told == []
    cutter.close()


async def test_a_connection_that_this_process_has_made_is_never_cut(lines):
    """A local client can bind a bank's port, and then has the same remote address as the link to that bank."""
    told = []
    cutter = cutter_of(lines, told.append)
    cutter.cut(connections.other_end(lines[0][0]))
    cutter._cut_all()
    assert told == []
    cutter.close()


async def test_searching_for_connections_takes_only_a_small_part_of_the_time(monkeypatch):
    looked_at = []

    def look(_):
        looked_at.append(time.monotonic())
        time.sleep(0.01)
        return iter(())

    monkeypatch.setattr(connections, "find_sockets", look)
    cutter = Cutter(lambda _: None)
    async with asyncio.timeout(10):
        while len(looked_at) < 3:
            cutter.cut(("192.0.2.1", 1))
            await asyncio.sleep(0)
    cutter.close()
    assert min(later - earlier for earlier, later in itertools.pairwise(looked_at)) >= 0.2


async def test_a_connection_is_reset_at_once_if_only_root_may_silence_it(lines, monkeypatch):
    monkeypatch.setattr(connections, "_silence", lambda _: False)
    told = []
    cutter = cutter_of(lines, told.append)
    (bad, bad_near), (good, good_near) = lines
    cutter.cut(parse_peer(peer_of(bad)))
    cutter._cut_all()
    assert (told, bad_near.recv(10)) == ([1], b"")
    good.sendall(b"more")
    wait_until(lambda: can_read(good_near), "what the good one sent")
    cutter.close()


async def test_closing_the_cutter_releases_dead_connections_at_once(lines):
    cutter = cutter_of(lines, lambda _: None)
    (bad, bad_near), _ = lines
    cutter.cut(parse_peer(peer_of(bad)))
    cutter._cut_all()
    cutter.close()
    assert bad_near.recv(10) == b""


def test_looking_at_a_descriptor_does_not_close_it(tmp_path):
    with (tmp_path / "x").open("w") as file, closing(socket.socket()) as line:
        for opened in (file, line):
            assert not connections._look_at(opened.fileno(), connections.other_end)
            assert not connections._look_at(opened.fileno(), connections.other_end)


def test_a_socket_that_is_closed_while_it_is_looked_at_hides_no_other():
    with socket.socket() as wanted:
        wanted.bind(("127.0.0.1", 0))
        doomed = socket.socket().detach()

        def is_wanted(line):
            if line.fileno() == doomed and not closed:
                closed.append(os.close(doomed))
            return line.getsockname() == wanted.getsockname()

        closed = []
        [found] = connections.find_sockets(is_wanted)
        found.close()
    assert closed
