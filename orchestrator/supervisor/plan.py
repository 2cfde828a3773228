"""The plan, which describes the processes that the daemon runs. `up` sends it to the daemon as JSON.

The daemon reads the plan from its standard input and never reads cluster.yaml, so it does not have to load the
libraries that validate configuration and certificates. Every path in a plan is absolute.
"""

import json
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any, Self

from orchestrator.config.links import Link
from orchestrator.config.paths import ClusterFolder
from orchestrator.supervisor.restart_policy import RestartPolicy


@dataclass(frozen=True, slots=True)
class NodeSpec:
    """How to start one node, and where to check its health."""

    name: str
    role: str
    """``gateway``, ``bank``, ``postgres``, ``ledger``, ``api`` or ``console``."""
    address: str
    """The ``host:port`` at which this host reaches the node."""
    command: list[str]
    """The command line that starts the node. Empty for a node on another host."""
    certificate_ends_at: str = ""
    """When the node's certificate expires, in RFC 3339 format. Empty if that is unknown."""
    listen: str = ""
    """The ``host:port`` on which the node listens. Empty for a node on another host."""
    replica_of: str = ""
    """For a replica such as ``HDFC-2``, the name of its node."""
    url: str = ""
    """The URL at which users reach the API or the console. Empty for other nodes."""
    data: str = ""
    """The data directory of a PostgreSQL server. Empty for other nodes."""

    @property
    def node(self) -> str:
        """The name of the gateway or bank that this process belongs to."""
        return self.replica_of or self.name


@dataclass(frozen=True, slots=True)
class Plan:
    """The nodes and helper processes of the cluster in the directory ``root``."""

    root: str
    nodes: list[NodeSpec]
    """The nodes in the order in which they start, with the gateway first."""
    policy: RestartPolicy
    health_check_command: list[str]
    renewal_command: list[str]
    apply_command: list[str] = field(default_factory=list)
    declarations: list[str] = field(default_factory=list)
    """The paths of users.json and cluster.yaml, which ``apply_command`` applies."""
    is_test: bool = False
    links: list[Link] = field(default_factory=list)
    """The connections that pass through the fault proxy. Empty, except in a test cluster."""
    proxy_command: list[str] = field(default_factory=list)
    settings: dict[str, Any] = field(default_factory=dict)
    """The cluster-wide settings at the start, from which later commands detect configuration drift."""

    @property
    def folder(self) -> ClusterFolder:
        """The paths of the cluster's files."""
        return ClusterFolder(Path(self.root))

    def awaiting_apply(self, start_id: str) -> Self:
        """Return a copy of the plan in which the gateway serves no user until `apply_command` has run.

        Otherwise a user who was disabled while the cluster was down could pay just after the cluster starts.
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
