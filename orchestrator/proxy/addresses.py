"""The network links of a test cluster: every connection to a node leads through an address of the fault proxy.

Links need no ports of their own. Each uses the port of its server on its own address in 127.77.0.0/16, which is
part of the loopback network (RFC 1122, 3.2.1.3). `up`, the nodes and the shell therefore derive the same addresses
from cluster.yaml alone, and no two links or clusters collide.

    client -> gateway     127.77.0.1:<port of the gateway>
    gateway -> bank       127.77.0.2:<port of the bank>
    nth bank -> gateway   127.77.1.<n>:<port of the gateway>
"""

from collections.abc import Mapping
from dataclasses import dataclass

CLIENT = "client"
GATEWAY = "gateway"
_BANKS_PER_SUBNET = 250


def split_address(address: str) -> tuple[str, int]:
    """Return host and port of ``host:port``, with the host's IPv6 brackets removed."""
    host, _, port = address.rpartition(":")
    return host.strip("[]"), int(port)


@dataclass(frozen=True, slots=True)
class Link:
    """The network link from ``caller`` to ``server``: the proxy listens at ``address``, the node at ``target``."""

    caller: str
    server: str
    address: str
    target: str

    @property
    def name(self) -> str:
        """The display name, such as ``HDFC->gateway``."""
        return f"{self.caller}->{self.server}"


def make_links(addresses: Mapping[str, str]) -> tuple[Link, ...]:
    """Return all links of a cluster whose nodes listen at ``addresses``, the client's first."""

    def link(caller: str, server: str, host: str) -> Link:
        target = addresses[server]
        return Link(caller, server, f"{host}:{split_address(target)[1]}", target)

    banks = [name for name in addresses if name != GATEWAY]
    return (
        link(CLIENT, GATEWAY, "127.77.0.1"),
        *(link(GATEWAY, bank, "127.77.0.2") for bank in banks),
        *(link(bank, GATEWAY, _bank_host(index)) for index, bank in enumerate(banks)),
    )


def _bank_host(index: int) -> str:
    subnet, host = divmod(index, _BANKS_PER_SUBNET)
    return f"127.77.{subnet + 1}.{host + 1}"
