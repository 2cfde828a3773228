"""The plan: what the daemon runs. `up` writes it to the daemon's standard input as JSON.

The daemon never reads cluster.yaml, so it loads none of the libraries that validate configuration and
certificates. Every path in a plan is absolute.
"""

import json
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any, Self

from orchestrator.config.paths import ClusterFolder
from orchestrator.proxy.addresses import Link
from orchestrator.supervisor.restart_policy import RestartPolicy


@dataclass(frozen=True, slots=True)
class NodeSpec:
    """How to start one node, and where to check its health."""

    name: str
    role: str
    """``gateway``, ``bank``, ``postgres``, ``ledger``, ``api`` or ``console``."""
    address: str
    """host:port at which this host reaches it."""
    command: list[str]
    """Empty for a remote node."""
    certificate_ends_at: str = ""
    """RFC 3339; empty if unknown."""
    listen: str = ""
    """host:port that it binds; empty for a remote node."""
    replica_of: str = ""
    """For a replica such as ``HDFC-2``, the name of its node."""
    url: str = ""
    """Where users reach the API or the console."""
    data: str = ""
    """The data directory, if it is a PostgreSQL server."""

    @property
    def node(self) -> str:
        """The name of the gateway or bank that this process belongs to."""
        return self.replica_of or self.name


@dataclass(frozen=True, slots=True)
class Plan:
    """The nodes and helper processes of the cluster in the folder ``root``."""

    root: str
    nodes: list[NodeSpec]
    """In start order, the gateway first."""
    policy: RestartPolicy
    health_check_command: list[str]
    renewal_command: list[str]
    apply_command: list[str] = field(default_factory=list)
    declarations: list[str] = field(default_factory=list)
    """The paths of users.json and cluster.yaml, which that command applies."""
    is_test: bool = False
    links: list[Link] = field(default_factory=list)
    """The connections that pass through the fault proxy; only a test cluster has any."""
    proxy_command: list[str] = field(default_factory=list)
    settings: dict[str, Any] = field(default_factory=dict)
    """The cluster-wide settings at the start, from which later commands detect configuration drift."""

    @property
    def folder(self) -> ClusterFolder:
        """The paths of the cluster."""
        return ClusterFolder(Path(self.root))

    def awaiting_apply(self, start_id: str) -> Self:
        """Return the plan in which the gateway serves nobody until `apply_command` has run.

        Otherwise a user who was disabled while the cluster was down could pay just after its start.
        """
        nodes = [
            replace(spec, command=[*spec.command, "--await-apply", start_id])
            if spec.role == "gateway" and spec.command
            else spec
            for spec in self.nodes
        ]
        return replace(self, nodes=nodes, apply_command=[*self.apply_command, "--start-id", start_id])

    def to_json(self) -> bytes:
        """Serialize the plan."""
        return json.dumps(asdict(self)).encode()

    @classmethod
    def from_json(cls, data: bytes) -> Self:
        """Parse the result of `to_json`."""
        fields = json.loads(data)
        fields["nodes"] = [NodeSpec(**node) for node in fields["nodes"]]
        fields["policy"] = RestartPolicy(**fields["policy"])
        fields["links"] = [Link(**link) for link in fields["links"]]
        return cls(**fields)
