"""Adds up the books of all banks periodically, at moments when they must balance.

A cut reads one row per pair of banks, whatever the number of accounts and payments, and blocks nobody. Any two
banks must agree on what they owe each other. Since each bank's own books sum to zero (checked at its start, and by
the audit), that proves that no money was created or lost. After a first difference the check is repeated: only a
lasting one is an alarm.
"""

import asyncio
import time
from typing import NamedTuple

from interbank.money import format_amount
from nodes.core.settlement import check_positions, sum_paid_in
from nodes.gateway.snapshots import SnapshotManager, SnapshotUnavailable
from nodes.telemetry.logs import EventLog

_EVERY_S = 10.0
_AGAIN_S = 0.5
"""The delay before the first check, and after one without a result, so that a returning bank is noticed soon."""
_LOOKS = 3
_BETWEEN_LOOKS_S = 0.3
_SAID_MAX = 10
"""How many differences between banks are reported individually."""


class Verdict(NamedTuple):
    """The result of a cut; ``at_s`` is monotonic."""

    said: str
    has_failed: bool
    at_s: float


class BalanceMonitor:
    """Keeps the newest verdict, None before the first; ``unknown`` says why there is none now, if that failed."""

    def __init__(self, cuts: SnapshotManager, log: EventLog) -> None:
        self.verdict: Verdict | None = None
        self.unknown = ""
        self._cuts = cuts
        self._log = log

    async def run(self) -> None:
        """Check periodically, until cancelled."""
        while True:
            await asyncio.sleep(_EVERY_S if self.verdict and not self.unknown else _AGAIN_S)
            try:
                await self.check()
            except SnapshotUnavailable as error:
                self.unknown = str(error)
            else:
                self.unknown = ""

    async def check(self) -> Verdict:
        """Take a cut and judge it; raises `nodes.gateway.snapshots.SnapshotUnavailable`."""
        imbalances: list[str] = []
        for look in range(_LOOKS):
            if look:
                await asyncio.sleep(_BETWEEN_LOOKS_S)
            positions = (await self._cuts.take()).positions
            imbalances = check_positions(positions)
            if not imbalances:
                paid_in = sum_paid_in(positions).items()
                amounts = ", ".join(f"{format_amount(minor, currency)} {currency}" for currency, minor in paid_in)
                self.verdict = Verdict(f"OK {amounts}", False, time.monotonic())
                return self.verdict
        if len(imbalances) > _SAID_MAX:
            imbalances[_SAID_MAX:] = [f"{len(imbalances) - _SAID_MAX} more such differences"]
        self.verdict = Verdict(f"FAILED: {'; '.join(imbalances)}", True, time.monotonic())
        self._log.critical("money_check_failed", imbalances=imbalances)
        return self.verdict
