"""Checks that the consoles and the API are confined.

Only their own reports count, because a service may run under other rules than the command that asks.
"""

from collections.abc import Iterator

from nodes.control.client import Nodes
from nodes.telemetry.warning_codes import NodeWarning, WarningCode
from orchestrator.config.topology import ClusterConfig


def check_confinement(config: ClusterConfig, nodes: Nodes) -> Iterator[NodeWarning]:
    """Yield a warning, as ``problem: remedy``, if running processes should be confined but are not."""
    expected = {member.name for member in config.web_members if member.is_confined}
    if names := [node.name for node in nodes if node.name in expected and node.is_confined is False]:
        text = (
            f"an intruder in {' or '.join(names)} would gain every key, for lack of confinement: restart the"
            " cluster on Linux 5.13 or newer for x86-64 or ARM64, with Landlock enabled and not filtered out"
        )
        yield NodeWarning(WarningCode.NOT_CONFINED, text)
