"""Converts an address, or a comma-separated list of replica addresses, to the target of a gRPC channel.

gRPC balances calls across a list only if the list contains IP addresses, so this module resolves host names
itself, in the background. The target of a channel cannot change. Code that keeps a channel for a long time must
therefore open a new channel when `resolve` returns a different target.
"""

import socket
import threading
import time
from contextlib import suppress
from functools import lru_cache
from typing import NamedTuple
from urllib.parse import quote

from interbank.names import encode_address

_TTL_S = 5.0
_FIRST_LOOKUP_S = 0.5
"""How long the first use of a list waits for DNS. A slower name joins the list later."""


class Target(NamedTuple):
    """The URI that a channel connects to. ``is_replicated`` is true if another server can replace a failed one."""

    uri: str
    is_replicated: bool


class _Host:
    """The IP addresses that one host:port last resolved to, in IPv6 notation, with the port."""

    def __init__(self, address: str) -> None:
        self.endpoints: list[str] = []
        self._name, _, self._port = address.rpartition(":")
        self._expires_s = self._wait_until_s = 0.0

    def refresh(self) -> None:
        if (now_s := time.monotonic()) >= self._expires_s:
            self._lookup = threading.Thread(target=self._look_up, daemon=True)
            self._lookup.start()
            self._expires_s, self._wait_until_s = now_s + _TTL_S, self._wait_until_s or now_s + _FIRST_LOOKUP_S

    def wait(self) -> None:
        if (remaining_s := self._wait_until_s - time.monotonic()) > 0:
            with suppress(RuntimeError):  # another thread is about to start it
                self._lookup.join(remaining_s)

    def _look_up(self) -> None:
        with suppress(OSError):  # the previous addresses outlast a DNS outage
            found = {str(each[4][0]) for each in socket.getaddrinfo(self._name.strip("[]"), None)}
            # A host with both kinds of address is one server.
            ips = [f"::ffff:{ip}" for ip in found if ":" not in ip] or found
            self.endpoints = sorted(f"[{ip}]:{self._port}" for ip in ips)


_host = lru_cache(maxsize=1024)(_Host)


def resolve(address: str) -> Target:
    """Return the current target for ``address``. Names that do not resolve are left out until they do."""
    addresses = _split(address)
    # A single name stands for replicas if it has several IP addresses, which this machine's own name never has.
    is_local = len(addresses) == 1 and address.startswith(("localhost:", "127."))
    hosts = [] if is_local else [*map(_host, addresses)]
    for host in hosts:
        host.refresh()
    for host in hosts if len(hosts) > 1 else ():
        host.wait()
    endpoints = [endpoint for host in hosts for endpoint in host.endpoints]
    if len(endpoints) > 1 or (endpoints and len(hosts) > 1):
        return Target(f"ipv6:{','.join(endpoints)}", is_replicated=True)
    # Without a scheme, gRPC takes ``unix:1`` for a socket file and ``xds:1`` for a service to query.
    return Target(f"dns:///{quote(addresses[0], safe=':[]')}", is_replicated=False)


def list_servers(address: str) -> list[str]:
    """Return a host:port for each of the servers among which a channel to ``address`` balances its calls."""
    target = resolve(address)
    return target.uri.removeprefix("ipv6:").split(",") if target.is_replicated else address.split(",")[:1]


@lru_cache(maxsize=1024)
def _split(address: str) -> list[str]:
    return [encode_address(each) for each in address.split(",")]
