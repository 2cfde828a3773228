"""The links of a test cluster: every connection between two nodes leads through an address of the proxy.

Links need no ports of their own. Each has the port of the node that it leads to, on its own address in
127.77.0.0/16, which is the loopback interface like 127.0.0.1 (RFC 1122, 3.2.1.3). So `up`, the nodes and the
shell derive the same addresses from cluster.yaml alone, and no two links or clusters collide.

    client -> gateway     127.77.0.1:<port of the gateway>
    gateway -> bank       127.77.0.2:<port of the bank>
    nth bank -> gateway   127.77.1.<n>:<port of the gateway>
"""

from collections.abc import Mapping
from dataclasses import dataclass

CLIENT = "client"
GATEWAY = "gateway"
_BANKS_A_BLOCK = 250


def split_address(address: str) -> tuple[str, int]:
    """Return host and port of ``host:port``, with the host's IPv6 brackets removed."""
    host, _, port = address.rpartition(":")
    return host.strip("[]"), int(port)


@dataclass(frozen=True, slots=True)
class Link:
    """A connection from ``dialler`` to ``server``, through the proxy at ``address`` to the node at ``target``."""

    dialler: str
    server: str
    address: str
    target: str

    @property
    def name(self) -> str:
        """The name shown to people."""
        return f"{self.dialler}->{self.server}"


def make_links(addresses: Mapping[str, str]) -> tuple[Link, ...]:
    """Return all links of a cluster whose nodes listen at ``addresses``, the gateway's first."""
    gateway = addresses[GATEWAY]
    banks = [name for name in addresses if name != GATEWAY]
    return (
        Link(CLIENT, GATEWAY, _at("127.77.0.1", gateway), gateway),
        *(Link(GATEWAY, name, _at("127.77.0.2", addresses[name]), addresses[name]) for name in banks),
        *(Link(name, GATEWAY, _at(_bank_host(n), gateway), gateway) for n, name in enumerate(banks)),
    )


def _bank_host(index: int) -> str:
    block, place = divmod(index, _BANKS_A_BLOCK)
    return f"127.77.{block + 1}.{place + 1}"


def _at(host: str, address: str) -> str:
    return f"{host}:{address.rpartition(':')[2]}"
