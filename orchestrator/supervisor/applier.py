"""Runs `cluster apply` when the cluster starts, and whenever users.json changes.

The command runs as a child process, because the daemon must not load gRPC.
"""

import asyncio

from nodes.common.file_watch import FileVersions, file_versions
from nodes.common.polling import until_tick_s
from nodes.control.codes import EventCode
from orchestrator.output.errors import OK, OUTCOME_UNKNOWN
from orchestrator.supervisor.events import RecordEvent
from orchestrator.supervisor.plan import Plan
from orchestrator.supervisor.process import run_command

_POLL_INTERVAL_S = 0.5
_RETRY_INTERVAL_S = 1.0
_LINES_MAX = 10


class Applier:
    """Applies the files for as long as `run` is running. The command exits when ``lifeline_fd`` is closed."""

    def __init__(self, plan: Plan, record: RecordEvent, lifeline_fd: int) -> None:
        self._plan = plan
        self._record = record
        self._lifeline_fd = lifeline_fd
        self._seen: FileVersions | None = None
        """The versions of users.json and cluster.yaml at the last attempt that reached the gateway."""
        self._error = ""

    @property
    def error(self) -> str:
        """The reason why the files were rejected. Empty if they were accepted, or have changed since."""
        return self._error if self._error and not self._is_due() else ""

    def request(self) -> None:
        """Apply the files again, as soon as the gateway responds."""
        self._seen = None

    async def run(self) -> None:
        """Apply the files whenever they change or `request` is called, until the task is cancelled."""
        command = [*self._plan.apply_command, "--lifeline-fd", str(self._lifeline_fd)]
        while self._plan.apply_command:
            if not self._is_due():
                await asyncio.sleep(until_tick_s(_POLL_INTERVAL_S))
                continue
            versions = self._versions()
            code, lines = await run_command(command, self._lifeline_fd)
            if code == OUTCOME_UNKNOWN or code < 0:
                await asyncio.sleep(_RETRY_INTERVAL_S)
                continue
            self._seen, self._error = versions, "" if code == OK else "".join(lines[:1]).removeprefix("error: ")
            for line in lines[:_LINES_MAX]:
                self._record("", EventCode.APPLIED if code == OK else EventCode.NOT_APPLIED, line)

    def _versions(self) -> FileVersions:
        return file_versions(*self._plan.declarations)

    def _is_due(self) -> bool:
        """Return whether to apply the files. A change of cluster.yaml counts only if it may fix an error."""
        count = None if self._error else 1
        return self._seen is None or self._versions()[:count] != self._seen[:count]
