"""Cuts off connections of this process that gRPC would keep: gRPC can refuse a call, but not close a connection.

A connection is found among the descriptors of this process by its remote address. Closing it at once would only
make the client reconnect. Instead, a socket filter (socket(7)) has the kernel drop all that arrives on it, so it
looks like a dead line and costs nothing. Some seconds later it is reset, and gRPC finds it closed. Where the
kernel allows such filters to root only, the connection is reset at once.
"""

import asyncio
import ctypes
import math
import os
import socket
import struct
from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import suppress
from contextvars import Context
from ipaddress import IPv6Address, ip_address
from typing import TypeVar
from urllib.parse import unquote

from nodes.common.fd_limit import list_descriptors

SILENT_S = 10.0
"""How long a connection stays dead before it is reset."""
_LOOKS_ONE_IN = 20
"""Finding connections means looking at every descriptor, which may take at most this fraction of the time.
Connections to cut are collected in between."""
_TELL_EVERY_S = 1.0
_SO_ATTACH_FILTER, _SO_ATTACH_REUSEPORT_CBPF = 26, 51
INSTRUCTION = struct.Struct("HBBI")
RETURN = 0x06
_RETURN_NOTHING = INSTRUCTION.pack(RETURN, 0, 0, 0)
"""A classic BPF program of one instruction that keeps zero bytes of each segment."""
_HANG_UP_AT_ONCE = struct.pack("ii", 1, 0)

Address = tuple[str, int]
T = TypeVar("T")


class Cutter:
    """Cuts connections off. For one event loop. ``report`` gets the number cut, at most once a second."""

    def __init__(self, report: Callable[[int], None]) -> None:
        self.port = 0
        """The port of the server that has accepted them."""
        self._report = report
        self._untold = 0
        self._told_at = -math.inf
        self._wanted: set[Address] = set()
        self._rested_at = -math.inf
        self._silent: set[Address] = set()

    def cut(self, address: Address) -> None:
        """Cut the connection whose remote address is ``address`` (`parse_peer`).

        This happens soon, not at once, since each millisecond may bring a hundred calls.
        """
        if address in self._silent:
            return
        if not self._wanted:
            loop = asyncio.get_running_loop()
            # In an empty context: what is logged then does not belong to the call that triggered it.
            loop.call_later(self._rested_at - loop.time(), self._cut_all, context=Context())
        self._wanted.add(address)

    def close(self) -> None:
        """Reset the silenced connections at once, and cut no more."""
        self._wanted.clear()
        self._reset(self._silent)

    def _cut_all(self) -> None:
        wanted, self._wanted = self._wanted, set()
        loop = asyncio.get_running_loop()
        begins_s = loop.time()
        silenced = set()
        for line in find_sockets(lambda line: find_caller(line, self.port) in wanted):
            # Closed one by one: thousands of duplicates would use up the descriptors of this process.
            with line:
                address = other_end(line)
                if address and _silence(line):
                    silenced.add(address)
                else:
                    hang_up(line)
                self._untold += 1
        self._rested_at = begins_s + _LOOKS_ONE_IN * (loop.time() - begins_s)
        self._silent |= silenced
        if silenced:
            loop.call_later(SILENT_S, self._reset, silenced)
        if self._untold and loop.time() - self._told_at >= _TELL_EVERY_S:
            self._report(self._untold)
            self._untold, self._told_at = 0, loop.time()

    def _reset(self, addresses: Iterable[Address]) -> None:
        if silent := self._silent.intersection(addresses):
            hang_up_on(silent, self.port)
            self._silent -= silent


def parse_peer(peer: str) -> Address | None:
    """Return host and port of ``ipv4:127.0.0.1:50051`` or ``ipv6:%5B::1%5D:50051``; None for anything else.

    The zone of an address (``%eth0``) is dropped, since the kernel does not report it with the remote address.
    """
    kind, _, address = unquote(peer).partition(":")
    host, _, port = address.rpartition(":")
    if kind not in ("ipv4", "ipv6") or not port.isdecimal():
        return None
    return host.strip("[]").partition("%")[0], int(port)


def read_host(peer: str) -> str:
    """Return only the host; empty if there is none."""
    address = parse_peer(peer)
    return address[0] if address else ""


def find_sockets(is_wanted: Callable[[socket.socket], bool]) -> Iterator[socket.socket]:
    """Yield the wanted sockets of this process, each as a duplicate of its own."""
    # List them all first, or the duplicates made below would be among them.
    for descriptor in [each for each in list_descriptors() if _look_at(each, is_wanted)]:
        line = _hold(descriptor)
        # By now gRPC may have closed it, and the number may belong to another socket.
        if line is not None and is_wanted(line):
            yield line
        elif line is not None:
            line.close()


def find_listeners(port: int) -> Iterator[socket.socket]:
    """Yield the sockets of this process that listen on ``port``, each as a duplicate for the caller to close."""
    return find_sockets(lambda line: _listens_on(line, port))


def _listens_on(line: socket.socket, port: int) -> bool:
    try:
        is_listening = line.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN)
        return bool(is_listening) and line.getsockname()[1] == port
    except (OSError, IndexError):
        return False


def look_at_sockets(look: Callable[[socket.socket], None]) -> None:
    """Call ``look`` with each socket of this process, which it must not keep. Its OSError skips the socket."""
    for descriptor in list_descriptors():
        _look_at(descriptor, look)


def _look_at(descriptor: int, is_wanted: Callable[[socket.socket], T]) -> T | None:
    """Return what ``is_wanted`` says of a socket, without taking it over; None if the descriptor is no socket."""
    try:
        line = socket.socket(fileno=descriptor)
    except OSError:
        return None
    try:
        return is_wanted(line)
    except OSError:  # gRPC has just closed it
        return None
    finally:
        line.detach()


def _hold(descriptor: int) -> socket.socket | None:
    """Return a socket for the connection behind a descriptor; it stays valid when gRPC closes its own.

    If the descriptor is no longer a socket, the duplicate stays open: closing a second descriptor of a
    database would release its lock.
    """
    try:
        return socket.socket(fileno=os.dup(descriptor))
    except OSError:
        return None


def hang_up_on(addresses: Container[Address], port: int) -> None:
    """Reset the connections to ``port`` that have these remote addresses."""
    for line in find_sockets(lambda line: find_caller(line, port) in addresses):
        with line:
            hang_up(line)


def hang_up(line: socket.socket) -> None:
    """Reset a connection, even if others hold descriptors for it."""
    with suppress(OSError):
        line.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _HANG_UP_AT_ONCE)
        line.shutdown(socket.SHUT_RDWR)


def find_caller(line: socket.socket, port: int) -> Address | None:
    """Return the remote address of a connection to ``port``; None for any other socket.

    The remote address alone does not tell: a caller can have that of a bank to which this process has connected.
    """
    address = other_end(line)  # first: only sockets of TCP have a port
    return address if address and line.getsockname()[1] == port else None


def other_end(line: socket.socket) -> Address | None:
    """Return the remote address; None if the socket is not connected."""
    if line.family not in (socket.AF_INET, socket.AF_INET6):
        return None
    try:
        host, port = line.getpeername()[:2]
    except OSError:
        return None
    address = ip_address(host)
    if isinstance(address, IPv6Address) and address.ipv4_mapped:
        address = address.ipv4_mapped
    return str(address), port


def attach(line: socket.socket, program: bytes) -> None:
    """Let a BPF program filter what arrives on a socket; OSError if the kernel refuses."""
    _load(line, _SO_ATTACH_FILTER, program)


def attach_choice(listener: socket.socket, number: int) -> None:
    """Send new connections to this one of the listeners that share an address; OSError if the kernel refuses."""
    _load(listener, _SO_ATTACH_REUSEPORT_CBPF, INSTRUCTION.pack(RETURN, 0, 0, number))


def _load(line: socket.socket, option: int, program: bytes) -> None:
    kept = ctypes.create_string_buffer(program, len(program))
    count = len(program) // INSTRUCTION.size
    line.setsockopt(socket.SOL_SOCKET, option, struct.pack("HP", count, ctypes.addressof(kept)))


def _silence(line: socket.socket) -> bool:
    try:
        attach(line, _RETURN_NOTHING)
    except OSError:
        return False
    return True
