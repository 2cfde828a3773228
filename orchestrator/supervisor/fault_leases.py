"""The injected faults, which the daemon grants to commands as leases.

The daemon passes each fault to the fault proxy, or applies it to the clock of a process. A fault ends when its
lease expires, when it is healed, or when its command disconnects. Therefore no fault outlives the command that
injected it, and no fault is lost when the proxy or a node restarts.
"""

import asyncio
import time
from collections.abc import AsyncGenerator
from contextlib import suppress
from dataclasses import asdict
from typing import NamedTuple

from nodes.common.files import atomic_write
from nodes.control.client import Message
from nodes.control.codes import EventCode
from nodes.control.faults import ANY, FaultKind, NetworkFault
from orchestrator.supervisor.events import RecordEvent
from orchestrator.supervisor.plan import Plan
from orchestrator.supervisor.process import HelperProcess

HEARTBEAT_S = 1.0
"""A status stream sends a message at least this often, so that its client can detect a hung daemon."""


class _Lease(NamedTuple):
    fault: NetworkFault
    ends_at_s: float
    healed: asyncio.Event

    def describe(self) -> Message:
        left_s = round(max(0.0, self.ends_at_s - time.monotonic()), 3)
        return {**asdict(self.fault), "left_s": left_s, "text": str(self.fault)}


class FaultLeases:
    """The active faults, and the proxy that applies them. Call every method on the daemon's event loop."""

    def __init__(self, plan: Plan, record: RecordEvent) -> None:
        self._links = plan.links
        self._folder = plan.folder
        self._clocks = [node.name for node in plan.nodes if "--clock-fault" in node.command]
        self._record = record
        self._leases: dict[str, _Lease] = {}
        self._last_id = 0
        for process in self._clocks:  # A supervisor that was killed may have left clock faults behind.
            self._folder.clock_fault_file(process).unlink(missing_ok=True)
        self._proxy = HelperProcess("proxy", plan.proxy_command, plan.folder.logs, lambda: [self._proxy_message()])

    async def run(self) -> None:
        """Keep a proxy running until cancelled. Returns at once unless this is a test cluster."""
        if self._links:
            await self._proxy.run(lambda _: None, self._record)

    def describe(self) -> list[Message]:
        """Return the active faults as JSON objects."""
        return [lease.describe() for lease in self._leases.values()]

    async def inject(self, fields: Message, for_s: float) -> AsyncGenerator[Message]:
        """Inject this `NetworkFault`, and yield it at every heartbeat. Closing the generator heals it.

        Raises ValueError if there is no such link or process.
        """
        is_clock = fields.get("kind") == FaultKind.CLOCK
        if not self._links:
            raise ValueError(
                f"{'clock' if is_clock else 'network'} faults need a test cluster: "
                "write `profile: test` into cluster.yaml, then run `cluster down` and `cluster up`"
            )
        if not is_clock:
            self._require_link(fields["source"], fields["target"])
        elif fields["target"] not in self._clocks:
            known = ", ".join(self._clocks)
            raise ValueError(
                f"cannot set the clock of {fields['target'][:50]!r}; specify one of these processes: {known}"
            )
        self._last_id += 1
        fault = NetworkFault(f"f{self._last_id}", **fields)
        lease = self._leases[fault.id] = _Lease(fault, time.monotonic() + for_s, asyncio.Event())
        self._publish(fault, EventCode.FAULT_INJECTED, f"{fault}, for at most {for_s:.0f} s")
        # A timer, because a suspended client that reads no heartbeats would block this generator.
        expiry = asyncio.get_running_loop().call_later(for_s, self.heal, fault.id, "its lease has expired")
        try:
            while not lease.healed.is_set():
                yield lease.describe()
                with suppress(TimeoutError):
                    await asyncio.wait_for(lease.healed.wait(), HEARTBEAT_S)
        finally:
            expiry.cancel()
            self.heal(fault.id, "its command has exited")

    def heal(self, fault_id: str, cause: str = "healed") -> list[NetworkFault]:
        """End one fault, or all faults if ``fault_id`` is `ANY`, and return the faults that were ended."""
        faults = [lease.fault for lease in self._leases.values() if fault_id in (ANY, lease.fault.id)]
        for fault in faults:
            self._leases.pop(fault.id).healed.set()
            self._publish(fault, EventCode.FAULT_HEALED, f"{fault}: {cause}")
        return faults

    def _proxy_message(self) -> Message:
        return {"faults": [asdict(lease.fault) for lease in self._leases.values()]}

    def _publish(self, fault: NetworkFault, event: EventCode, text: str) -> None:
        node = fault.target if fault.source in (ANY, "client", "gateway") else fault.source
        self._record("" if node == ANY else node, event, f"{fault.id} {text}")
        if fault.kind == FaultKind.CLOCK:
            self._shift_clock(fault.target)
        else:
            self._proxy.send(self._proxy_message())

    def _shift_clock(self, process: str) -> None:
        path = self._folder.clock_fault_file(process)
        if shift_s := sum(lease.fault.shift_s for lease in self._leases.values() if lease.fault.target == process):
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            atomic_write(path, str(shift_s).encode())
        else:
            path.unlink(missing_ok=True)

    def _require_link(self, source: str, target: str) -> None:
        pairs = {(link.caller, link.server) for link in self._links}
        pairs |= {(server, client) for client, server in pairs}
        if not any(source in (ANY, one) and target in (ANY, other) for one, other in pairs):
            peers = ", ".join(sorted({one for one, _ in pairs} - {"gateway"}))
            note = " (specify a node, not a replica)" if any(link.replica for link in self._links) else ""
            raise ValueError(f"there is no connection {source}->{target}{note}; the gateway's peers are: {peers}")
