"""A helper process of the supervisor; both sides exchange JSON, one object a line.

It does what the supervisor itself must not, such as loading gRPC or moving bytes. If it ends, it
is restarted and sent all current state again. It must exit at the end of its input, so that it
never outlives the supervisor.
"""

import asyncio
import json
from asyncio.subprocess import PIPE, Process
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from orchestrator.supervisor.events import Report
from orchestrator.supervisor.processes import clean_environment, open_output, trim_output
from orchestrator.supervisor.restart_policy import Limits, backoff_s

Line = dict[str, Any]

_QUIET_S = 10.0
"""After running this long, a companion is restarted with the shortest back-off."""
_LINE_BYTES_MAX = 16 * 1024 * 1024
"""The longest line accepted from it: a node's status grows with every revoked certificate."""


class Companion:
    """One helper process, called ``name``; ``greet`` returns the lines that each new process is sent first."""

    def __init__(
        self, name: str, command: Sequence[str], output: Path, *, greet: Callable[[], Iterable[Line]]
    ) -> None:
        self.pid: int | None = None
        self._name = name
        self._command = command
        self._output = output
        self._greet = greet
        self._process: Process | None = None

    def send(self, line: Line) -> None:
        """Send it a line; dropped if no process runs, since the next one is greeted with the current state."""
        if self._process is not None and self._process.stdin is not None:
            self._process.stdin.write(json.dumps(line).encode() + b"\n")

    def trim(self) -> None:
        """Limit the size of its output file; call it every few seconds."""
        with suppress(OSError):
            trim_output(self._output)

    def kill(self) -> None:
        """Kill its process; `run` starts another."""
        if self._process is not None:
            self._process.kill()

    async def run(self, hear: Callable[[Line], None], report: Report) -> None:
        """Keep a process running until cancelled; pass its lines to ``hear`` and its exits to ``report``."""
        failures = 0
        loop = asyncio.get_running_loop()
        while True:
            started_s = loop.time()
            end = await self._run_once(hear)
            failures = 1 if loop.time() - started_s > _QUIET_S else failures + 1
            report("", f"{self._name}-ended", f"the {self._name} exited ({end}) and is restarted")
            await asyncio.sleep(backoff_s(failures, 1.0, Limits()))

    async def _run_once(self, hear: Callable[[Line], None]) -> str:
        try:
            return f"code {await self._run_process(hear)}"
        except OSError as error:
            return f"cannot be started: {error}"
        except ValueError as error:
            return f"sent unreadable output: {error}"

    async def _run_process(self, hear: Callable[[Line], None]) -> int:
        with open_output(self._output) as output:
            process = await asyncio.create_subprocess_exec(
                *self._command,
                stdin=PIPE,
                stdout=PIPE,
                stderr=output,
                start_new_session=True,
                env=clean_environment(),
                limit=_LINE_BYTES_MAX,
            )
        self._process, self.pid = process, process.pid
        assert process.stdout is not None
        for line in self._greet():
            self.send(line)
        try:
            while (text := await process.stdout.readline()).endswith(b"\n"):
                hear(json.loads(text))
            return await process.wait()
        finally:
            self._process = self.pid = None
            if process.returncode is None:
                process.kill()
                await process.wait()
