"""Runs the inspector (`orchestrator.admin.monitoring.inspector`), and adds its warnings to the status.

The inspector makes the checks that need cluster.yaml, the network or a disk, so none of them can delay the daemon.
"""

import asyncio
import time
from collections.abc import Callable
from dataclasses import replace

from nodes.common.polling import until_tick_s
from nodes.control.client import Message
from nodes.control.node_status import NodeStatus
from nodes.telemetry.warning_codes import NodeWarning, WarningCode
from orchestrator.supervisor.events import RecordEvent
from orchestrator.supervisor.plan import Plan
from orchestrator.supervisor.process import HelperProcess, trim_output

REPORT_INTERVAL_S = 30.0
"""The inspector repeats its warnings this often, to prove that it is alive."""
_SILENCE_MAX_S = 4 * REPORT_INTERVAL_S
_START_POLL_S = 2.0
_START_DELAY_MAX_S = 30.0


class InspectionMonitor:
    """Keeps the inspector running, and remembers its last report."""

    def __init__(self, plan: Plan, record: RecordEvent) -> None:
        self._inspector = HelperProcess("inspector", plan.inspector_command, plan.folder.logs, tuple)
        self._record = record
        self._warnings: list[NodeWarning] = []
        self._heard_s = time.monotonic()

    async def run(self, is_cluster_ready: Callable[[], bool]) -> None:
        """Run the inspector until the task is cancelled. It starts after the nodes, which need the CPU first."""
        deadline_s = time.monotonic() + _START_DELAY_MAX_S
        while not is_cluster_ready() and time.monotonic() < deadline_s:  # noqa: ASYNC110
            await asyncio.sleep(until_tick_s(_START_POLL_S))
        await self._inspector.run(self._on_report, self._record)

    def forget_settings(self) -> None:
        """End the warnings that an apply has just repaired. The next report restores any that remain true."""
        self._warnings = [warning for warning in self._warnings if warning.code is not WarningCode.SETTINGS_DIFFER]

    def complete(self, gateway: NodeStatus) -> NodeStatus:
        """Add the inspector's warnings to the status of the gateway."""
        warnings = [*gateway.warnings, *self._warnings]
        if time.monotonic() - self._heard_s > _SILENCE_MAX_S:
            text = f"the inspector has stopped reporting: read {self._inspector.output}, and restart the cluster"
            warnings.append(NodeWarning(WarningCode.CHECK_FAILED, text))
        return replace(gateway, warnings=warnings)

    def _on_report(self, report: Message) -> None:
        self._heard_s = time.monotonic()
        self._warnings = [NodeWarning(WarningCode(code), *rest) for code, *rest in report["warnings"]]
        trim_output(self._inspector.output)
