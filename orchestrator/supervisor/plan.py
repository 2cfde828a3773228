"""The plan, which describes the processes that the daemon runs. `up` sends it to the daemon as JSON.

The daemon reads the plan from its standard input and never reads cluster.yaml, so it does not have to load the
libraries that validate configuration and certificates. Every path in a plan is absolute.
"""

import json
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any, Self

from nodes.control.node_status import NodeSpec
from orchestrator.config.links import Link
from orchestrator.config.paths import ClusterFolder
from orchestrator.supervisor.alerts import AlertSettings
from orchestrator.supervisor.jobs.schedule import Job
from orchestrator.supervisor.restart_policy import RestartPolicy


@dataclass(frozen=True, slots=True)
class Plan:
    """The nodes and helper processes of the cluster in the directory ``root``."""

    root: str
    nodes: list[NodeSpec]
    """The nodes in the order in which they start, with the gateway first."""
    policy: RestartPolicy
    health_check_command: list[str]
    jobs: list[Job]
    apply_command: list[str] = field(default_factory=list)
    inspector_command: list[str] = field(default_factory=list)
    alerts: AlertSettings | None = None
    is_test: bool = False
    links: list[Link] = field(default_factory=list)
    """The connections that pass through the fault proxy. Empty, except in a test cluster."""
    proxy_command: list[str] = field(default_factory=list)
    settings: dict[str, Any] = field(default_factory=dict)
    """The cluster-wide settings at the start, from which later commands detect configuration drift."""
    backup_directory: str = ""
    """The directory into which the job ``backup`` writes. Empty if there is no such job."""
    offsite: str = ""
    """The setting ``backups.offsite``. Empty if there is no job ``shipment``."""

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
        fields["jobs"] = [Job(**job) for job in fields["jobs"]]
        fields["alerts"] = fields["alerts"] and AlertSettings(**fields["alerts"])
        fields["policy"] = RestartPolicy(**fields["policy"])
        fields["links"] = [Link(**link) for link in fields["links"]]
        return cls(**fields)
