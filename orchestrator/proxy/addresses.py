"""Addresses, and the links of a test cluster, in which every connection leads through the fault proxy."""

from collections.abc import Sequence
from dataclasses import dataclass

CLIENT = "client"
GATEWAY = "gateway"


def split_address(address: str) -> tuple[str, int]:
    """Return host and port of ``host:port``, with the host's IPv6 brackets removed."""
    host, _, port = address.rpartition(":")
    return host.strip("[]"), int(port)


@dataclass(frozen=True, slots=True)
class Link:
    """The network link from ``caller`` to ``server``: the proxy listens at ``address``, the node at ``target``.

    A server with replicas has a link to each ``replica``. Faults are between nodes, and affect all of those links.
    """

    caller: str
    server: str
    address: str
    target: str
    replica: str = ""

    @property
    def name(self) -> str:
        """The display name, such as ``HDFC->gateway``."""
        return f"{self.caller}->{self.replica or self.server}"


def list_routes(banks: Sequence[str]) -> list[tuple[str, str]]:
    """Return the caller and the server of each link of a cluster, the client's first."""
    return [(CLIENT, GATEWAY), *((GATEWAY, bank) for bank in banks), *((bank, GATEWAY) for bank in banks)]
