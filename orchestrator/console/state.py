"""What the screens of operators and auditors need in addition to `orchestrator.portal.state`."""

from dataclasses import dataclass
from typing import Annotated

from fastapi import Depends

from nodes.http_server.gateway import Gateway
from orchestrator.console.demo_load import DemoLoad
from orchestrator.console.monitor import Monitor
from orchestrator.portal.state import Console, current_console


@dataclass(frozen=True, slots=True)
class StaffConsole(Console):
    """The state of a process that also serves operators and auditors."""

    replicas: dict[str, Gateway]
    """Each process of the gateway by name, for what only that one has."""
    monitor: Monitor
    load: DemoLoad

    @property
    def waiting_proposals(self) -> int | None:
        """The number as of the latest health check; None unless the gateway requires a second approver."""
        counters = self.monitor.gateway
        return counters["waiting_proposals"] if counters.get("second_approver") else None


CurrentStaffConsole = Annotated[StaffConsole, Depends(current_console)]
