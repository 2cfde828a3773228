"""Gives a starting gateway its banks and new users, with `cluster apply --add-only`.

The command runs as a child process, because the daemon must not load gRPC.
"""

import asyncio

from nodes.control.codes import EventCode
from orchestrator.output.errors import OK, OUTCOME_UNKNOWN
from orchestrator.supervisor.events import RecordEvent
from orchestrator.supervisor.plan import Plan
from orchestrator.supervisor.process import run_command

_RETRY_INTERVAL_S = 1.0
_LINES_MAX = 10


class Applier:
    """Runs the command until the gateway has answered it. The command exits when ``lifeline_fd`` is closed."""

    def __init__(self, plan: Plan, record: RecordEvent, lifeline_fd: int) -> None:
        self._plan = plan
        self._record = record
        self._lifeline_fd = lifeline_fd
        self._is_due = asyncio.Event()
        self._is_due.set()
        self.error = ""
        """The reason why the files were rejected, or an empty string."""

    def request(self) -> None:
        """Run the command again, as soon as the gateway responds."""
        self.error = ""
        self._is_due.set()

    async def run(self) -> None:
        """Run the command now and after each `request`, until the task is cancelled."""
        command = [*self._plan.apply_command, "--lifeline-fd", str(self._lifeline_fd)]
        while self._plan.apply_command:
            await self._is_due.wait()
            self._is_due.clear()
            code, lines = await run_command(command, self._lifeline_fd)
            if code == OUTCOME_UNKNOWN or code < 0:
                await asyncio.sleep(_RETRY_INTERVAL_S)
                self._is_due.set()
                continue
            if code != OK and not self._is_due.is_set():
                self.error = "".join(lines[:1]).removeprefix("error: ")
            for line in lines[:_LINES_MAX]:
                self._record("", EventCode.APPLIED if code == OK else EventCode.NOT_APPLIED, line)
