"""gRPC's limits, and the listening address."""

import asyncio
import resource
import socket
from contextlib import closing
from pathlib import Path

import grpc
import pytest

from nodes.common.errors import TransientError
from nodes.rpc.transport import require_free_address, server_options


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


def test_grpc_knows_the_name_of_every_option():
    """It silently ignores unknown options."""
    library = max(Path(grpc.__file__).parent.rglob("*.so"), key=lambda path: path.stat().st_size).read_bytes()
    assert [name for name, _ in server_options(1) if name.encode() not in library] == []


@pytest.mark.parametrize(("max_message_bytes", "size"), [(128 * 1024, 120_000), (4 * 1024 * 1024, 1_000_000)])
async def test_a_large_batch_is_sent_without_a_round_trip_to_its_reader(max_message_bytes, size):
    async def never_read(_requests, context):
        await context.write(b"")
        await asyncio.Event().wait()

    server = grpc.aio.server(options=server_options(max_message_bytes))
    methods = {"Send": grpc.stream_stream_rpc_method_handler(never_read)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("Test", methods)])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            call = channel.stream_stream("/Test/Send")()
            await call.read()
            await asyncio.wait_for(call.write(bytes(size)), 20)
    finally:
        await server.stop(None)


# -- the listening address --------------------------------------------------------


def listen(host, family=socket.AF_INET):
    taken = socket.socket(family, socket.SOCK_STREAM)
    taken.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    taken.bind((host, 0))
    taken.listen()
    return taken


@pytest.mark.parametrize("host", ["127.0.0.1", "0.0.0.0"])
def test_a_host_name_with_one_address_in_use_is_rejected(host):
    with closing(listen(host)) as taken:
        port = taken.getsockname()[1]
        with pytest.raises(TransientError, match=rf"another process listens on port {port} of 127\.0\.0\.1"):
            require_free_address(f"localhost:{port}")


def test_connections_in_time_wait_do_not_block_the_port():
    with closing(listen("127.0.0.1")) as before:
        port = before.getsockname()[1]
        with closing(socket.create_connection(("127.0.0.1", port))):
            before.accept()[0].close()
    require_free_address(f"127.0.0.1:{port}")


@pytest.mark.parametrize(
    ("address", "message"),
    [
        ("no-such-host.invalid:5000", "the host no-such-host.invalid is unknown"),
        ("192.0.2.1:5000", "use an address of this machine"),
        ("a..b:5000", r"the host a\.\.b is unknown"),
    ],
)
def test_an_address_that_does_not_belong_to_this_machine_is_reported(address, message):
    with pytest.raises(TransientError, match=message):
        require_free_address(address)
