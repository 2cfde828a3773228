"""The supervisor's side of link faults: leases them to clients and passes them to the proxy.

A fault ends when its time is over, when it is healed by its id, or when the request that asked for it ends,
which happens as soon as the client hangs up or dies.
"""

import asyncio
from collections.abc import AsyncGenerator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from orchestrator.proxy.addresses import Link
from orchestrator.proxy.faults import ANY, Fault, parse_fault
from orchestrator.supervisor.companion import Companion, Line
from orchestrator.supervisor.events import Report

_PULSE_S = 1.0
"""The holder of a fault hears of it at least this often."""


class Injector:
    """Keeps the active faults and the proxy that applies them; every method must be called on the event loop."""

    def __init__(
        self,
        links: Sequence[Link],
        command: Sequence[str],
        *,
        output: Path,
        report: Report,
    ) -> None:
        self._links = links
        self._report = report
        self._faults: dict[str, Fault] = {}
        self._granted = 0
        self._proxy = Companion("proxy", command, output, greet=self._greet)
        self._has_changed = asyncio.Event()

    async def run(self) -> None:
        """Keep a proxy running until cancelled."""
        if self._links:
            await self._proxy.run(lambda _: None, self._report)

    def describe(self) -> list[dict[str, Any]]:
        """Return the faults that are active, as JSON."""
        now_s = _now_s()
        return [fault.to_json(now_s) for fault in self._faults.values() if now_s < fault.ends_at_s]

    async def inject(self, fields: Line) -> AsyncGenerator[Fault, None]:
        """Inject a fault and yield it repeatedly while it lasts; it ends when the caller stops iterating.

        Raises ValueError for a fault that is not possible.
        """
        self._require_link(str(fields.get("source")), str(fields.get("target")))
        fault = parse_fault(fields, f"f{self._granted + 1}", _now_s())
        self._granted += 1
        self._faults[fault.id] = fault
        self._tell(fault, "fault", f"{fault}, for at most {fault.ends_at_s - _now_s():.0f} s")
        how = "its command has ended"
        try:
            while fault.id in self._faults and _now_s() < fault.ends_at_s:
                has_changed = self._has_changed
                yield fault
                with suppress(TimeoutError):
                    async with asyncio.timeout_at(min(_now_s() + _PULSE_S, fault.ends_at_s)):
                        await has_changed.wait()
            how = "its time is up"
        finally:
            self.heal(fault.id, how)

    def heal(self, fault_id: str, how: str = "healed") -> list[Fault]:
        """End one fault, or all for `ANY`; return those that ended."""
        wanted = list(self._faults) if fault_id == ANY else [fault_id]
        ended = [self._faults.pop(each) for each in wanted if each in self._faults]
        for fault in ended:
            self._tell(fault, "healed", f"{fault}: {how}")
        return ended

    def _tell(self, fault: Fault, event: str, text: str) -> None:
        node = fault.target if fault.source in (ANY, "client", "gateway") else fault.source
        self._report("" if node == ANY else node, event, f"{fault.id} {text}")
        for line in self._greet():
            self._proxy.send(line)
        self._has_changed.set()
        self._has_changed = asyncio.Event()

    def _greet(self) -> list[Line]:
        return [{"faults": self.describe()}]

    def _require_link(self, source: str, target: str) -> None:
        if not self._links:
            raise ValueError(
                "links can be broken only in test clusters: write `profile: test` into cluster.yaml, "
                "then run `cluster down` and `cluster up`"
            )
        pairs = {pair for link in self._links for pair in ((link.caller, link.server), (link.server, link.caller))}
        if not any(source in (ANY, one) and target in (ANY, other) for one, other in pairs):
            others = ", ".join(sorted({one for one, _ in pairs} - {"gateway"}))
            raise ValueError(f"there is no link {source}->{target}; the gateway is linked with: {others}")


def _now_s() -> float:
    return asyncio.get_running_loop().time()
