"""What the supervisor has to run, as plain JSON: written by `up`, read by the supervisor.

Only `up` reads cluster.yaml. The supervisor receives this plan on standard input, so it starts
without the libraries that check configurations and certificates, and a test can write a plan as well.
Every path in it is absolute.
"""

import json
from dataclasses import asdict, dataclass, field
from typing import Any

from orchestrator.proxy.addresses import Link
from orchestrator.supervisor.restart_policy import Limits


@dataclass(frozen=True, slots=True)
class Launch:
    """One node as the supervisor knows it."""

    name: str
    role: str
    address: str
    """host:port."""
    tls_name: str
    """The name that its certificate must be valid for."""
    command: tuple[str, ...]
    """Empty for a node on another host, which is only asked for its status."""
    output: str
    """The file that receives the process's output."""
    certificate_ends_at: str = ""
    """RFC 3339; empty if unknown."""

    def command_for(self, instance: str, lifeline_fd: int) -> list[str]:
        """Return the command line of one start."""
        return [*self.command, "--instance", instance, "--lifeline-fd", str(lifeline_fd)]


@dataclass(frozen=True, slots=True)
class Plan:
    """Everything that a supervisor needs to know."""

    launches: tuple[Launch, ...]
    """In start order: the gateway first."""
    limits: Limits
    prober: tuple[str, ...]
    """The command line of the prober."""
    prober_output: str
    lock: str
    socket: str
    journal: str
    crash_order: str = ""
    """Where the supervisor of a test cluster finds an order to crash; empty in any other cluster."""
    links: tuple[Link, ...] = ()
    """The proxied links between a test cluster's nodes; empty in any other cluster, which has no proxy."""
    proxy: tuple[str, ...] = ()
    """The command line of the proxy."""
    proxy_output: str = ""
    renewer: tuple[str, ...] = ()
    """The command line that renews certificates periodically; if empty, nothing does."""
    settings: dict[str, Any] = field(default_factory=dict)
    """The result of `read_settings`, from which `up` tells what has changed since."""


def write_plan(plan: Plan) -> bytes:
    """Return the plan as JSON."""
    return json.dumps(asdict(plan)).encode()


def read_plan(text: bytes) -> Plan:
    """Return the plan that `write_plan` wrote."""
    fields: dict[str, Any] = json.loads(text)
    fields["launches"] = tuple(map(read_launch, fields["launches"]))
    fields["limits"] = Limits(**fields["limits"])
    fields["prober"] = tuple(fields["prober"])
    fields["renewer"] = tuple(fields["renewer"])
    fields["links"] = tuple(Link(**link) for link in fields["links"])
    fields["proxy"] = tuple(fields["proxy"])
    return Plan(**fields)


def read_launch(fields: dict[str, Any]) -> Launch:
    """Return one node of a plan."""
    return Launch(**{**fields, "command": tuple(fields["command"])})
