"""What the prober last learned about a node."""

from dataclasses import dataclass, field
from typing import Any

from orchestrator.supervisor.plan import Launch


@dataclass(slots=True)
class Health:
    """A node's last status report, or the reason why there is none."""

    is_answering: bool = False
    is_ready: bool = False
    reason: str = ""
    version: str = ""
    counters: dict[str, Any] = field(default_factory=dict)
    certificate: dict[str, Any] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)

    def describe(self, launch: Launch) -> dict[str, Any]:
        """Return what `status` shows of any node, as JSON: all but the state of one that has no process here."""
        return {
            "name": launch.name,
            "role": launch.role,
            "address": launch.address,
            "version": self.version,
            "certificate_ends_at": self.certificate.get("ends_at") or launch.certificate_ends_at,
            "certificate": self.certificate,
            "warnings": self.warnings,
            "is_answering": self.is_answering,
            "is_ready": self.is_ready,
            "reason": self.reason,
            "pid": None,
            "starts": 0,
            "restarts": 0,
            "counters": self.counters,
            "last_lines": [],
            "faults": [],
        }


def read_health(answer: dict[str, Any]) -> Health:
    """Return the health of a node that has answered."""
    return Health(
        is_answering=True,
        is_ready=answer["is_ready"],
        reason="" if answer["is_ready"] else answer["not_ready_reason"] or "not ready",
        version=answer.get("version", ""),
        counters=answer.get("detail", {}),
        certificate=answer.get("certificate", {}),
        warnings=answer.get("warnings", []),
    )
