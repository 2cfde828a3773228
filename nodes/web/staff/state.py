"""The state that the screens for operators and auditors need in addition to `nodes.web.base.state`."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated

from fastapi import Depends

from nodes.health.status import oldest_in_doubt_s
from nodes.http_server.gateway import Gateway
from nodes.presentation.explain import TimelineEvent, read_node_events
from nodes.web.base.state import Console, current_console
from nodes.web.staff.demo_load import DemoLoad
from nodes.web.staff.monitor import Monitor


@dataclass(slots=True)
class StaffConsole(Console):
    """The state of a process that also serves operators and auditors."""

    replicas: dict[str, Gateway]
    """A connection to each gateway replica, by name, for data that only that replica has, such as its
    audit log."""
    monitor: Monitor
    load: DemoLoad

    async def list_node_events(self) -> Sequence[TimelineEvent]:
        """Return the supervisor's latest events, oldest first."""
        logs = self.config.supervisor_logs
        return await asyncio.to_thread(read_node_events, logs) if logs else list(self.monitor.timeline)

    @property
    def waiting_proposals(self) -> int | None:
        """The number of waiting proposals at the last health check, or None without a second approver."""
        counters = self.monitor.gateway
        return counters["waiting_proposals"] if counters.get("second_approver") else None

    @property
    def has_doubts(self) -> bool:
        """Whether a transaction has been in doubt for a second. Every payment is in doubt for a moment."""
        return any(oldest_in_doubt_s(node) >= 1 for node in self.monitor.nodes)


CurrentStaffConsole = Annotated[StaffConsole, Depends(current_console)]
