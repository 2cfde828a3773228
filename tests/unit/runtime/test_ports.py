"""A port must be free at every address of a host name, or the error says what is in the way."""

import asyncio
import socket
from contextlib import closing

import pytest

from nodes.common.errors import TransientError
from nodes.common.ports import find_free_address


def listen(host, family=socket.AF_INET):
    taken = socket.socket(family, socket.SOCK_STREAM)
    taken.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    taken.bind((host, 0))
    taken.listen()
    return taken


async def test_a_free_port_is_free():
    with closing(listen("127.0.0.1")) as freed:
        port = freed.getsockname()[1]
    await find_free_address(f"localhost:{port}")


@pytest.mark.parametrize("host", ["127.0.0.1", "0.0.0.0"])
async def test_a_host_name_with_one_address_taken_is_refused(host):
    with closing(listen(host)) as taken:
        port = taken.getsockname()[1]
        with pytest.raises(TransientError, match=rf"another process listens on port {port} of 127\.0\.0\.1"):
            await find_free_address(f"localhost:{port}")


async def test_lingering_connections_do_not_count():
    with closing(listen("127.0.0.1")) as before:
        port = before.getsockname()[1]
        with closing(socket.create_connection(("127.0.0.1", port))):
            before.accept()[0].close()
    await find_free_address(f"127.0.0.1:{port}")


@pytest.mark.parametrize(
    ("address", "said"),
    [
        ("no-such-host.invalid:5000", "the host no-such-host.invalid is unknown"),
        ("192.0.2.1:5000", "use an address of this machine"),
        ("a..b:5000", r"the host a\.\.b is unknown"),
    ],
)
async def test_an_address_that_does_not_belong_to_this_machine_is_reported(address, said):
    with pytest.raises(TransientError, match=said):
        await find_free_address(address)


@pytest.mark.parametrize(
    ("addresses", "listens"),
    [
        (["127.0.0.1"], "127.0.0.1:{port}"),
        (["::1"], "[::1]:{port}"),
        (["127.0.0.1", "127.0.0.2"], "pay.example.org:{port}"),
        (["127.0.0.1", "192.0.2.1"], "pay.example.org:{port}"),
    ],
)
async def test_a_host_name_with_one_address_is_replaced_by_it_so_that_grpc_needs_no_dns(
    monkeypatch, addresses, listens
):
    async def find(host, port, **_):
        return [
            (socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_STREAM, 6, "", (address, port))
            for address in addresses
        ]

    with closing(listen("127.0.0.1")) as freed:
        port = freed.getsockname()[1]
    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", find)
    assert await find_free_address(f"pay.example.org:{port}") == listens.format(port=port)
