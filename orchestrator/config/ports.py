"""TCP ports: whether one is free, which process uses it, and how to reserve one."""

import errno
import re
import socket
from contextlib import suppress
from pathlib import Path

import psutil

from interbank.sanitize import escape_unprintable
from orchestrator.proxy.addresses import split_address

_TEMPLATE_ADDRESS = re.compile(r"localhost:[0-9]+")
_NO_IPV6 = (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
"""A machine without IPv6 may still resolve localhost to ::1."""


def bind_error(address: str) -> str | None:
    """Return why a server cannot listen at ``host:port`` now, or None if it can."""
    host, port = split_address(address)
    try:
        endpoints = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    except socket.gaierror as error:
        return f"{host} is not a known host: {error.strerror}"
    for family, _, _, _, endpoint in endpoints:
        try:
            with socket.socket(family) as listener:
                # The nodes set this too, so the previous run's connections in TIME_WAIT do not matter.
                listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                listener.bind(endpoint)
                listener.listen(1)
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                return f"port {port} is in use by {_describe_port_owner(port)}"
            if error.errno not in _NO_IPV6:
                return f"port {port}: {error.strerror}"
    return None


def _describe_port_owner(port: int) -> str:
    """Name the process that listens on a port."""
    with suppress(psutil.Error):
        for connection in psutil.net_connections("tcp"):
            if (
                connection.status == psutil.CONN_LISTEN
                and connection.laddr
                and connection.laddr.port == port
                and connection.pid
            ):
                command = escape_unprintable(" ".join(psutil.Process(connection.pid).cmdline()[:4]))
                return f"process {connection.pid} ({command[:80]})"
    return "another user's process, or by an outgoing connection (try again in a minute)"


def reserve_port() -> int:
    """Return a port of localhost that a node can bind, and that the kernel assigns to nobody for a minute.

    A port that is merely free could go to any outgoing connection. This one is left in TIME_WAIT.
    """
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port: int = listener.getsockname()[1]
        with socket.create_connection(("127.0.0.1", port)) as client:
            listener.accept()[0].close()
            client.recv(1)
    return port


def assign_free_ports(config: Path, *, always: bool) -> bool:
    """Write reserved ports into a new cluster.yaml if any of its own is taken, and return whether it changed."""
    text = config.read_text(encoding="utf-8")
    defaults = set(_TEMPLATE_ADDRESS.findall(text))
    if not always and not any(map(bind_error, defaults)):
        return False
    free = {address: f"localhost:{reserve_port()}" for address in defaults}
    config.write_text(_TEMPLATE_ADDRESS.sub(lambda match: free[match[0]], text), encoding="utf-8")
    return True
