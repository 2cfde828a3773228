"""Why a node cannot listen at its address."""

import errno
import os
import socket

import pytest

from nodes.common import platform
from orchestrator.config import ports
from orchestrator.config.ports import bind_error, reserve_port


def test_a_free_address_passes():
    assert bind_error(f"localhost:{reserve_port()}") is None
    assert bind_error(f"127.0.0.1:{reserve_port()}") is None
    assert bind_error(f"0.0.0.0:{reserve_port()}") is None


def test_an_ipv6_address_does_not_matter_on_a_machine_without_ipv6(monkeypatch):
    class Socket(socket.socket):
        def __init__(self, family=socket.AF_INET, *more):
            if family == socket.AF_INET6:
                raise OSError(errno.EAFNOSUPPORT, "Address family not supported by protocol")
            super().__init__(family, *more)

    port = reserve_port()
    both = [*socket.getaddrinfo("::1", port), *socket.getaddrinfo("127.0.0.1", port)]
    monkeypatch.setattr(socket, "socket", Socket)
    assert "::1 is on no network interface" in str(bind_error(f"[::1]:{port}"))
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: both)
    assert bind_error(f"localhost:{port}") is None


@pytest.mark.parametrize("is_linux", {platform.IS_LINUX, False})
def test_a_process_that_listens_on_the_port_is_named(monkeypatch, is_linux):
    monkeypatch.setattr(platform, "IS_LINUX", is_linux)
    with socket.create_server(("localhost", 0)) as listener:
        port = listener.getsockname()[1]
        error = bind_error(f"localhost:{port}")
    assert error is not None
    assert error.cause.startswith(f"port {port} is in use by process {os.getpid()} (")


def test_an_unknown_host_is_named():
    error = bind_error("no-such-host.invalid:50052")
    assert error is not None
    assert error.cause.startswith("no-such-host.invalid is not a known host")


def test_a_reserved_port_is_not_ephemeral():
    assert all(reserve_port() < 32_768 for _ in range(20))


def test_a_port_is_not_reserved_twice(monkeypatch):
    port = reserve_port()
    monkeypatch.setattr(ports, "_RESERVABLE_PORTS", [port])
    with pytest.raises(OSError, match=f"no port from {port} to {port} is free"):
        reserve_port()


def test_a_reserved_port_is_never_assigned_automatically():
    port = reserve_port()
    for _ in range(5_000):
        with socket.socket() as other:
            other.bind(("127.0.0.1", 0))
            assert other.getsockname()[1] != port
    with socket.create_server(("127.0.0.1", port)):
        assert bind_error(f"127.0.0.1:{port}") is not None
