"""The supervisor's side of the prober: starts it, tells it which nodes to ask, and restarts it if it dies."""

from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from nodes.common.failpoints import failpoint
from orchestrator.supervisor.companion import Companion, Line
from orchestrator.supervisor.events import Report
from orchestrator.supervisor.plan import Launch

_PATIENCE = 6
"""A prober that reports nothing for this many times ``hung_after_s`` counts as frozen."""


class Watcher:
    """Runs the prober and passes each of its results to ``hear``."""

    def __init__(
        self,
        command: Sequence[str],
        *,
        output: Path,
        hung_after_s: float,
        hear: Callable[[Line], None],
        report: Report,
    ) -> None:
        self._hear = hear
        self._report = report
        self._watched: dict[str, Line] = {}
        self._silent_s = 0.0
        self._silent_max_s = _PATIENCE * hung_after_s
        self._prober = Companion("prober", command, output, greet=self._greet)

    def watch(self, launch: Launch, instance: str) -> None:
        """Start asking this instance of the node."""
        order = {
            "watch": launch.name,
            "role": launch.role,
            "address": launch.address,
            "tls_name": launch.tls_name,
            "instance": instance,
        }
        self._watched[launch.name] = order
        self._prober.send(order)

    def forget(self, node: str) -> None:
        """Stop asking the node."""
        if self._watched.pop(node, None):
            self._prober.send({"forget": node})

    def look(self, after_s: float) -> bool:
        """Replace a frozen prober and limit the size of its output file.

        Call it every few seconds, ``after_s`` after the last call. Return whether the prober has been silent
        for too long, for example because it cannot be started. Silence is measured in calls rather than by a
        clock, since a machine that was suspended has made none.
        """
        self._prober.trim()
        self._silent_s = self._silent_s + after_s if self._watched else 0.0
        is_blind = self._silent_s > self._silent_max_s
        if is_blind:
            self._silent_s = 0.0
            self._prober.kill()
        return is_blind

    async def run(self) -> None:
        """Keep a prober running until cancelled."""
        await self._prober.run(self._take, self._report)

    def _take(self, answer: Line) -> None:
        self._silent_s = 0.0
        self._hear(answer)

    def _greet(self) -> Iterable[Line]:
        failpoint("supervisor.health-check.spawned")
        return self._watched.values()
