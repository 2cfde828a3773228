"""Network faults as leases: the daemon grants them to clients, and passes them to the fault proxy.

A fault ends when its lease expires, when it is healed, or when its client disconnects. So no fault outlives the
command that injected it, and none is lost when the proxy or a node restarts.
"""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import suppress

from orchestrator.proxy.faults import ANY, Fault, parse_fault
from orchestrator.supervisor.control import Message
from orchestrator.supervisor.events import RecordEvent
from orchestrator.supervisor.plan import Plan
from orchestrator.supervisor.process import HelperProcess

HEARTBEAT_S = 1.0
"""A stream of status sends something at least this often, so that its client can detect a hung daemon."""


class FaultLeases:
    """The active faults, and the proxy that applies them. Call every method on the daemon's event loop."""

    def __init__(self, plan: Plan, record: RecordEvent) -> None:
        self._links = plan.links
        self._record = record
        self._faults: dict[str, Fault] = {}
        self._healed: dict[str, asyncio.Event] = {}
        self._last_id = 0
        self._proxy = HelperProcess(
            "proxy", plan.proxy_command, plan.folder.logs, lambda: [{"faults": self.describe()}]
        )

    async def run(self) -> None:
        """Keep a proxy running until cancelled. Returns at once unless this is a test cluster."""
        if self._links:
            await self._proxy.run(lambda _: None, self._record)

    def describe(self) -> list[Message]:
        """Return the active faults as JSON objects."""
        now_s = _now_s()
        return [fault.to_json(now_s) for fault in self._faults.values() if now_s < fault.ends_at_s]

    async def inject(self, fields: Message) -> AsyncGenerator[Message, None]:
        """Inject a fault, and yield it at every heartbeat while it lasts. Closing the generator heals it.

        Raises ValueError if the fault is invalid.
        """
        self._require_link(str(fields.get("source")), str(fields.get("target")))
        fault = parse_fault(fields, f"f{self._last_id + 1}", _now_s())
        self._last_id += 1
        self._faults[fault.id] = fault
        healed = self._healed[fault.id] = asyncio.Event()
        self._publish(fault, "fault-injected", f"{fault}, for at most {fault.ends_at_s - _now_s():.0f} s")
        cause = "its command has exited"
        try:
            while not healed.is_set() and _now_s() < fault.ends_at_s:
                yield fault.to_json(_now_s())
                with suppress(TimeoutError):
                    await asyncio.wait_for(healed.wait(), min(HEARTBEAT_S, fault.ends_at_s - _now_s()))
            cause = "its lease has expired"
        finally:
            self.heal(fault.id, cause)

    def heal(self, fault_id: str, cause: str = "healed") -> list[Fault]:
        """End one fault, or all for `ANY`, and return those that were active."""
        faults = [fault for fault in self._faults.values() if fault_id in (ANY, fault.id)]
        for fault in faults:
            del self._faults[fault.id]
            self._healed.pop(fault.id).set()
            self._publish(fault, "fault-healed", f"{fault}: {cause}")
        return faults

    def _publish(self, fault: Fault, event: str, text: str) -> None:
        node = fault.target if fault.source in (ANY, "client", "gateway") else fault.source
        self._record("" if node == ANY else node, event, f"{fault.id} {text}")
        self._proxy.send({"faults": self.describe()})

    def _require_link(self, source: str, target: str) -> None:
        if not self._links:
            raise ValueError(
                "network faults need a test cluster: write `profile: test` into cluster.yaml, "
                "then run `cluster down` and `cluster up`"
            )
        pairs = {(link.caller, link.server) for link in self._links}
        pairs |= {(server, client) for client, server in pairs}
        if not any(source in (ANY, one) and target in (ANY, other) for one, other in pairs):
            peers = ", ".join(sorted({one for one, _ in pairs} - {"gateway"}))
            raise ValueError(f"there is no connection {source}->{target}; the gateway's peers are: {peers}")


def _now_s() -> float:
    return asyncio.get_running_loop().time()
