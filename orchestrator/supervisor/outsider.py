"""A node on another host: the supervisor asks for its status and does nothing else."""

from typing import Any

from orchestrator.supervisor.events import Report
from orchestrator.supervisor.health import Health, read_health
from orchestrator.supervisor.plan import Launch
from orchestrator.supervisor.watcher import Watcher


class Outsider:
    """One node on another host; the journal records when it starts or stops serving."""

    def __init__(self, launch: Launch, *, watcher: Watcher, report: Report) -> None:
        self.launch = launch
        self._watcher = watcher
        self._report = report
        self._health = Health(reason="not asked yet")

    def start(self) -> None:
        """Start asking for its status; its own host starts the node."""
        self._watcher.watch(self.launch, instance="")

    def hear(self, answer: dict[str, Any]) -> None:
        """Handle a result from the prober."""
        was_ready = self._health.is_ready
        if "error" in answer:
            self._health = Health(reason=f"no answer: {answer['error']}")
        else:
            self._health = read_health(answer)
        if self._health.is_ready != was_ready:
            text = f"not serving: {self._health.reason}" if was_ready else "serving"
            self._report(self.launch.name, "not-ready" if was_ready else "ready", text)

    def lose_sight(self, why: str) -> None:
        """Record that the node can no longer be asked."""
        self.hear({"error": why})

    def describe(self) -> dict[str, Any]:
        """Return everything that `status` shows, as JSON; facts known only to its own host are None or missing."""
        return {**self._health.describe(self.launch), "state": "ELSEWHERE"}
