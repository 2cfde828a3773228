"""Functions that check whether a TCP port is free, find the process that uses it, and reserve a free port."""

import errno
import re
import secrets
import socket
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import psutil
import yaml

from interbank.names import split_address
from interbank.sanitize import escape_unprintable
from nodes.common.platform import listening_pid

_TEMPLATE_ADDRESS = re.compile(r"localhost:[0-9]+")
_ADDRESS_KEYS = ("address", "replicas")
"""The keys at which a node listens. A port under any other key belongs to another program, like a mail server."""
_RESERVABLE_PORTS = range(12_000, 30_000)
"""This range lies below the node ports of Kubernetes and the default ephemeral ports of Linux and macOS."""
_RESERVE_ATTEMPTS = 1000
_NOT_HERE = (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
_USE_LISTEN = "write one of this machine's addresses, or, behind NAT or in a container, add `listen: 0.0.0.0`"


class BindError(NamedTuple):
    """Why a server cannot listen at an address, and what to change in cluster.yaml."""

    cause: str
    remedy: str
    is_in_use: bool = False


def bind_error(address: str) -> BindError | None:
    """Return why a server cannot listen at ``host:port`` now, or None if it can."""
    host, port = split_address(address)
    try:
        endpoints = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    except socket.gaierror as error:
        return BindError(f"{host} is not a known host ({error.strerror})", f"correct the name, {_USE_LISTEN}")
    foreign = []
    for family, _, _, _, endpoint in endpoints:
        try:
            with socket.socket(family) as listener:
                # The nodes set this too, so the previous run's connections in TIME_WAIT do not matter.
                listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                listener.bind(endpoint)
                listener.listen(1)
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                cause = f"port {port} is in use by {_describe_port_owner(port)}"
                return BindError(cause, "free the port, or choose another", is_in_use=True)
            if error.errno not in _NOT_HERE:
                return BindError(f"{address}: {error.strerror}", "choose another address, or a port above 1023")
            foreign.append(str(endpoint[0]))
    # One address is enough: a machine without IPv6 may still resolve localhost to ::1.
    if len(foreign) < len(endpoints):
        return None
    subject = host if host in foreign else f"{host} resolves to {', '.join(foreign)}, which"
    return BindError(f"{subject} is on no network interface of this machine", _USE_LISTEN)


def _describe_port_owner(port: int) -> str:
    """Name the process that listens on a port."""
    with suppress(psutil.Error):
        if pid := listening_pid(port):
            command = escape_unprintable(" ".join(psutil.Process(pid).cmdline()[:4]))
            return f"process {pid} ({command[:80]})"
    return "another user's process, or by an outgoing connection (try again in a minute)"


def reserve_port() -> int:
    """Return a port of localhost that a node can bind, even after a restart.

    The port is outside the ephemeral range, from which the kernel could assign it to another socket while the node
    is down. It is left in the TIME_WAIT state, so that no other call returns it for a minute, in any process.
    Raises `OSError` if no port is free.
    """
    for _ in range(_RESERVE_ATTEMPTS):
        port = secrets.choice(_RESERVABLE_PORTS)
        with socket.socket() as listener:
            try:
                # Without SO_REUSEADDR, bind refuses a port in TIME_WAIT. The option is set afterwards, because
                # Linux lets the node reuse the port only if both sockets have it.
                listener.bind(("127.0.0.1", port))
                listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                listener.listen(1)
            except OSError as error:
                if error.errno == errno.EADDRINUSE:
                    continue
                raise
            with socket.create_connection(("127.0.0.1", port)) as client:
                listener.accept()[0].close()
                client.recv(1)
        return port
    raise OSError(errno.EADDRINUSE, f"no port from {_RESERVABLE_PORTS[0]} to {_RESERVABLE_PORTS[-1]} is free")


def assign_free_ports(config: Path, *, always: bool) -> bool:
    """Replace the default ports in a new cluster.yaml with reserved ports, and return whether that happened.

    Unless ``always`` is set, the ports are replaced only if at least one of them is unavailable.
    """
    text = config.read_text(encoding="utf-8")
    values = list(_find_addresses(yaml.compose(text, yaml.SafeLoader)))
    defaults = {value.value for value in values}
    if not always and not any(map(bind_error, defaults)):
        return False
    free = {address: f"localhost:{reserve_port()}" for address in defaults}
    for value in reversed(values):  # The text is edited in place, so that its comments stay.
        text = text[: value.start_mark.index] + free[value.value] + text[value.end_mark.index :]
    config.write_text(text, encoding="utf-8")
    return True


def _find_addresses(node: yaml.Node | None, key: str = "") -> Iterator[yaml.Node]:
    """Yield the nodes' addresses on localhost, in the order of the text. ``key`` is the key above ``node``."""
    if isinstance(node, yaml.MappingNode):
        for name, value in node.value:
            yield from _find_addresses(value, name.value)
    elif isinstance(node, yaml.SequenceNode):
        for item in node.value:
            yield from _find_addresses(item, key)
    elif node and key in _ADDRESS_KEYS and _TEMPLATE_ADDRESS.fullmatch(node.value):
        yield node
