"""The links between the nodes of a test cluster, each of which passes through the fault proxy."""

from collections.abc import Sequence
from dataclasses import dataclass

from nodes.core.process_names import GATEWAY

CLIENT = "client"


@dataclass(frozen=True, slots=True)
class Link:
    """The network link from ``caller`` to ``server``. The proxy listens at ``address`` and forwards to ``target``.

    A server with replicas has one link for each ``replica``. A fault applies between two nodes, so it affects the
    links to all replicas.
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
    """Return the caller and the server of each link in a cluster, starting with the client's link."""
    return [(CLIENT, GATEWAY), *((GATEWAY, bank) for bank in banks), *((bank, GATEWAY) for bank in banks)]
