"""Closes a port for a while to hosts from which clients that are cut off keep reconnecting.

gRPC learns who a client is in the handshake, but reveals it only with the first call. By then each new connection
has cost a handshake and brought a burst of calls. So a socket filter on the listening socket (socket(7)) has the
kernel drop packets that open a connection from such a host, each time for twice as long. Existing connections
stay, and other clients on the same host get in later, when TCP retries. For IPv6 the first half of the address
counts, since a host is free to choose the other half.
"""

import asyncio
import math
import socket
import struct
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from ipaddress import IPv4Network, IPv6Network, ip_network

from nodes.common.newest import keep_newest
from nodes.rpc.floods.connections import INSTRUCTION, RETURN, Address, attach, find_listeners
from nodes.rpc.floods.debts import Debts

_SHUT_S = 3.0
"""How long the port is closed the first time."""
_SHUT_MAX_S = 24.0
_OPEN_MIN_S = 3.0
"""After the longest time, the port stays open for this long, whoever comes. Otherwise one call at the right moment
would close it again before TCP has retried for anybody, and a gateway would never reach its bank."""
_OPEN_AGAIN_S = 1.0
_SHUTS_FORGOTTEN_EACH_S = 1 / 60
_COMES_MAX = 4.0
_FORGOTTEN_EACH_S = 0.05
_HOSTS_MAX = 64
_LINES_MAX = 5000

_SO_DETACH_FILTER = 27

_LOAD_WORD, _LOAD_BYTE, _AND, _JUMP, _JUMP_IF_EQUAL = 0x20, 0x30, 0x54, 0x05, 0x15
_ALL = 0xFFFFFFFF
_TCP_FLAGS, _SYN, _ACK = 13, 0x02, 0x10
_NETWORK_HEADER = 0xFFF00000
"""A filter on a TCP socket sees data from the TCP header on. The IP header is found here (SKF_NET_OFF)."""
_SOURCE_4, _SOURCE_6 = _NETWORK_HEADER + 12, _NETWORK_HEADER + 8


class Newcomers:
    """Counts, by host, the connections from certificates that are cut off. ``clock`` gives seconds."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._comes = Debts(clock, melts_each_s=_FORGOTTEN_EACH_S, debtors_max=_HOSTS_MAX)
        self._shuts = Debts(clock, melts_each_s=_SHUTS_FORGOTTEN_EACH_S, debtors_max=_HOSTS_MAX)
        self._lines: dict[Address, None] = {}

    def came(self, address: Address) -> bool:
        """Count the connection if it is new; return whether it was one too many from its host."""
        if address in self._lines:
            return False
        keep_newest(self._lines, address, None, _LINES_MAX)
        return self._comes.owe(find_place(address[0])) > _COMES_MAX

    def shut_out(self, host: str) -> float:
        """Return for how many seconds to close the port to ``host``: twice as long as the last time, if recent."""
        return min(_SHUT_MAX_S, _SHUT_S * 2.0 ** (math.ceil(self._shuts.owe(host)) - 1))

    def distrust(self, host: str) -> None:
        """Make the next connection from ``host`` one too many, until some time has passed.

        Connections from before were already let in, and count no more.
        """
        self._comes.keep(host, _COMES_MAX)


class Door:
    """The port of one server. For one event loop.

    ``report`` is called with each host that the port is closed to, and for how many seconds.
    """

    def __init__(self, report: Callable[[str, float], None]) -> None:
        self.port = 0
        self._report = report
        self._newcomers = Newcomers(time.monotonic)
        self._shut_to: set[str] = set()
        self._spared: set[str] = set()

    def came(self, address: Address) -> None:
        """Record a call from a client that is cut off; close the port to its host if it reconnects too often."""
        host = find_place(address[0])
        if host in self._spared:
            return
        if not self._newcomers.came(address) or host in self._shut_to or len(self._shut_to) >= _HOSTS_MAX:
            return
        for_s = self._newcomers.shut_out(host)
        self._shut_to.add(host)
        asyncio.get_running_loop().call_later(for_s, self._open_to, host, for_s)
        if self._filter():
            self._report(host, for_s)

    def _open_to(self, host: str, after_s: float) -> None:
        if after_s >= _SHUT_MAX_S:
            self._spared.add(host)
            asyncio.get_running_loop().call_later(_OPEN_MIN_S, self._spared.discard, host)
        self._newcomers.distrust(host)
        self._shut_to.discard(host)
        self._open()

    def _open(self) -> None:
        """Let in the hosts that the port is no longer closed to."""
        try:
            self._filter()
        except OSError:  # no descriptor is left to find the port with
            asyncio.get_running_loop().call_later(_OPEN_AGAIN_S, self._open)

    def _filter(self) -> bool:
        """Have the kernel drop new connections from the hosts that are shut out; return whether it does."""
        program = write_filter(self._shut_to)
        does = False
        for line in find_listeners(self.port):
            with line, suppress(OSError):
                if self._shut_to:
                    attach(line, program)
                    does = True
                else:
                    line.setsockopt(socket.SOL_SOCKET, _SO_DETACH_FILTER, 0)
        return does


def find_place(host: str) -> str:
    """Return what an address is counted under: itself, or for IPv6 its /64 network."""
    return str(ip_network((host, 64), strict=False)) if ":" in host else host


def write_filter(hosts: Iterable[str]) -> bytes:
    """Return a classic BPF program that drops segments which open a connection from one of ``hosts``."""
    networks = [ip_network(host) for host in sorted(hosts)]
    of_4 = [instruction for each in networks if each.version == 4 for instruction in _drop_if(_SOURCE_4, each)]
    of_6 = [instruction for each in networks if each.version == 6 for instruction in _drop_if(_SOURCE_6, each)]
    keep = _instruction(RETURN, _ALL)
    return b"".join(
        [
            _instruction(_LOAD_BYTE, _TCP_FLAGS),
            _instruction(_AND, _SYN | _ACK),
            _instruction(_JUMP_IF_EQUAL, _SYN, then=1),
            keep,
            _instruction(_LOAD_BYTE, _NETWORK_HEADER),
            _instruction(_AND, 0xF0),
            _instruction(_JUMP_IF_EQUAL, 0x40, then=1),
            _instruction(_JUMP, len(of_4) + 1),
            *of_4,
            keep,
            *of_6,
            keep,
        ]
    )


def _drop_if(source: int, network: IPv4Network | IPv6Network) -> list[bytes]:
    """Return instructions that drop a packet from ``network``, and otherwise continue after themselves."""
    count = network.prefixlen // 32
    words = struct.unpack_from(f">{count}I", network.network_address.packed)
    length = 2 * len(words) + 1
    written: list[bytes] = []
    for number, word in enumerate(words):
        written.append(_instruction(_LOAD_WORD, source + 4 * number))
        written.append(_instruction(_JUMP_IF_EQUAL, word, otherwise=length - len(written) - 1))
    return [*written, _instruction(RETURN, 0)]


def _instruction(code: int, constant: int, *, then: int = 0, otherwise: int = 0) -> bytes:
    return INSTRUCTION.pack(code, then, otherwise, constant)
