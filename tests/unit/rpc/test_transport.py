"""gRPC's limits, the listening address, and the log of failed handshakes."""

import asyncio
import json
import os
import resource
import socket
from contextlib import closing
from pathlib import Path

import grpc
import pytest

from nodes.common.errors import ConfigError, TransientError
from nodes.rpc.transport import FailedHandshakes, resolve_listen_address, server_options
from nodes.telemetry.logs import open_event_log


@pytest.mark.parametrize(
    ("limits", "connections", "raised_to"),
    [
        ((1024, 1_000_000), 1024, [2176]),
        ((1024, resource.RLIM_INFINITY), 1024, [2176]),
        ((20_000, 20_000), 1024, []),
        ((64, 192), 32, [192]),
    ],
)
def test_connections_leave_descriptors_for_other_files(monkeypatch, limits, connections, raised_to):
    raised = []
    monkeypatch.setattr(resource, "getrlimit", lambda _: limits)
    monkeypatch.setattr(resource, "setrlimit", lambda _, new: raised.append(new[0]))
    assert dict(server_options(1))["grpc.max_allowed_incoming_connections"] == connections
    assert raised == raised_to


def test_a_node_with_too_few_descriptors_does_not_start(monkeypatch):
    monkeypatch.setattr(resource, "getrlimit", lambda _: (64, 64))
    monkeypatch.setattr(resource, "setrlimit", lambda *_: None)
    with pytest.raises(ConfigError, match="the 64 open files that its limit allows: `ulimit -n 2176`"):
        server_options(1)


def test_grpc_knows_the_name_of_every_option():
    """It silently ignores unknown options."""
    library = max(Path(grpc.__file__).parent.rglob("*.so"), key=lambda path: path.stat().st_size).read_bytes()
    assert [name for name, _ in server_options(1) if name.encode() not in library] == []


# -- the listening address --------------------------------------------------------


def listen(host, family=socket.AF_INET):
    taken = socket.socket(family, socket.SOCK_STREAM)
    taken.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    taken.bind((host, 0))
    taken.listen()
    return taken


async def test_a_free_port_is_accepted():
    with closing(listen("127.0.0.1")) as freed:
        port = freed.getsockname()[1]
    await resolve_listen_address(f"localhost:{port}")


@pytest.mark.parametrize("host", ["127.0.0.1", "0.0.0.0"])
async def test_a_host_name_with_one_address_in_use_is_rejected(host):
    with closing(listen(host)) as taken:
        port = taken.getsockname()[1]
        with pytest.raises(TransientError, match=rf"another process listens on port {port} of 127\.0\.0\.1"):
            await resolve_listen_address(f"localhost:{port}")


async def test_connections_in_time_wait_do_not_block_the_port():
    with closing(listen("127.0.0.1")) as before:
        port = before.getsockname()[1]
        with closing(socket.create_connection(("127.0.0.1", port))):
            before.accept()[0].close()
    await resolve_listen_address(f"127.0.0.1:{port}")


@pytest.mark.parametrize(
    ("address", "message"),
    [
        ("no-such-host.invalid:5000", "the host no-such-host.invalid is unknown"),
        ("192.0.2.1:5000", "use an address of this machine"),
        ("a..b:5000", r"the host a\.\.b is unknown"),
    ],
)
async def test_an_address_that_does_not_belong_to_this_machine_is_reported(address, message):
    with pytest.raises(TransientError, match=message):
        await resolve_listen_address(address)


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
    assert await resolve_listen_address(f"pay.example.org:{port}") == listens.format(port=port)


# -- failed handshakes ------------------------------------------------------------

PRINTED = (
    "I1125 03:42:19.400304   31711 ssl_transport_security.cc:2563] Handshake failed with error SSL_ERROR_SSL:"
    " error:100000c0:SSL routines:OPENSSL_internal:{}\n"
)
NO_CERTIFICATE = PRINTED.format("PEER_DID_NOT_RETURN_A_CERTIFICATE: Invalid certificate verification context")
EXPIRED = PRINTED.format("CERTIFICATE_VERIFY_FAILED: certificate has expired")


@pytest.fixture
def stderr(tmp_path):
    with (tmp_path / "node.stderr").open("a") as file:
        yield file


@pytest.fixture
def logged(tmp_path):
    log = open_event_log(tmp_path / "node.log", "node")

    def read():
        lines = map(json.loads, (tmp_path / "node.log").read_text().splitlines())
        return [(line["count"], line["reasons"]) for line in lines if line["event"] == "handshakes_failed"]

    read.log = log
    return read


def write(file, text):
    file.write(text)
    file.flush()


def test_failures_since_the_last_poll_are_counted_by_reason(stderr, logged):
    write(stderr, EXPIRED)
    failed = FailedHandshakes(logged.log, stderr.fileno())
    failed.poll()
    assert not logged(), "what was there before is another process's"
    write(stderr, NO_CERTIFICATE * 3 + "fatal: something else\n" + EXPIRED)
    failed.poll()
    failed.poll()
    assert logged() == [
        (4, {"PEER_DID_NOT_RETURN_A_CERTIFICATE": 3, "CERTIFICATE_VERIFY_FAILED: certificate has expired": 1})
    ]


def test_an_unfinished_line_is_read_once_it_is_complete(stderr, logged):
    failed = FailedHandshakes(logged.log, stderr.fileno())
    write(stderr, EXPIRED[:-10])
    failed.poll()
    assert not logged()
    write(stderr, EXPIRED[-10:])
    failed.poll()
    assert [count for count, _ in logged()] == [1]


def test_a_file_that_was_truncated_is_not_read_twice(stderr, logged):
    failed = FailedHandshakes(logged.log, stderr.fileno())
    write(stderr, EXPIRED * 100)
    failed.poll()
    stderr.truncate(len(EXPIRED) * 10)
    failed.poll()
    write(stderr, NO_CERTIFICATE)
    failed.poll()
    assert [count for count, _ in logged()] == [100, 1]


def test_many_failures_are_read_in_part_and_logged_in_one_line(stderr, logged):
    failed = FailedHandshakes(logged.log, stderr.fileno())
    write(stderr, EXPIRED * 20_000)
    failed.poll()
    [(count, _)] = logged()
    assert 4000 < count < 20_000


async def test_nothing_is_read_if_stderr_is_not_a_file(logged):
    reading, writing = os.pipe()
    await asyncio.wait_for(FailedHandshakes(logged.log, writing).run(), 5)
    os.close(reading)
    os.close(writing)
    assert not logged()
