"""Checks whether an address is free to listen on, and if not, which process uses it."""

import errno
import socket

import psutil

from interbank.sanitize import escape_unprintable
from orchestrator.proxy.addresses import split_address

_NO_IPV6 = (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
"""A machine without IPv6 may still resolve localhost to ::1."""
_OF_ANOTHER = " by a process of another user"


def find_trouble(address: str) -> str | None:
    """Return why nothing can listen on ``host:port`` now; None if it is free."""
    host, port = split_address(address)
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    except socket.gaierror as error:
        return f"{host} is not a known host: {error.strerror}"
    for family, _, _, _, where in found:
        try:
            with socket.socket(family) as listener:
                # As the nodes do: connections of the last run in TIME_WAIT do not matter.
                listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                listener.bind(where)
                listener.listen(1)
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                return f"port {port} is in use{_name_holder(port)}"
            if error.errno not in _NO_IPV6:
                return f"port {port}: {error.strerror}"
    return None


def _name_holder(port: int) -> str:
    """Describe who uses the port: a listener, else a caller, since any outgoing call may be given this port."""
    try:
        found = [each for each in psutil.net_connections("tcp") if each.laddr and each.laddr.port == port]
        for connection in sorted(found, key=lambda each: each.status != psutil.CONN_LISTEN):
            if connection.pid:
                process = psutil.Process(connection.pid)
                command = escape_unprintable(" ".join(process.cmdline()[:4]))
                return f" by process {process.pid} ({command[:80] or process.name()})"
    except psutil.Error:
        return _OF_ANOTHER
    if found and all(connection.status == psutil.CONN_TIME_WAIT for connection in found):
        return " by a closed connection, for a minute at most"
    return _OF_ANOTHER


def reserve_port() -> int:
    """Return a port of localhost that the system assigns to nobody for a minute; nodes can bind it by number.

    A port that was only found to be free could go to the next process that asks for one, or to any outgoing
    call. This one is in TIME_WAIT, because the listening side has just closed a connection on it.
    """
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port: int = listener.getsockname()[1]
        with socket.create_connection(("127.0.0.1", port)) as caller:
            listener.accept()[0].close()
            caller.recv(1)
    return port
