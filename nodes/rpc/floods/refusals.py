"""Delays refusals to callers that are refused again and again, for lack of capacity or of a login.

Until the refusal is sent, the call occupies one of the places of its connection. So no client can have calls
refused as fast as it can make them.
"""

import asyncio
import random
from collections.abc import Callable

from nodes.rpc.floods.debts import Debts

_REFUSED_AT_ONCE = 200.0
_FORGIVEN_EACH_S = 50.0
_REFUSED_MAX = 1000
_WAITING_MAX = 4096
_WAIT_MAX_S = 1.0


class Refusals:
    """Counts recent refusals by certificate. ``clock`` gives monotonic seconds. For one event loop."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._refused = Debts(clock, melts_each_s=_FORGIVEN_EACH_S, debtors_max=_REFUSED_MAX)
        self._waiting = 0

    async def wait(self, holder: str, retry_after_s: float | None) -> None:
        """Count a refusal of a certificate; return when it may be sent."""
        if not self.are_told_late(holder) or self._waiting >= _WAITING_MAX:
            return
        longest_s = min(retry_after_s or _WAIT_MAX_S, _WAIT_MAX_S)
        self._waiting += 1
        try:
            # With jitter, since clients that are refused together would otherwise retry together.
            await asyncio.sleep(longest_s * random.uniform(0.5, 1.0))  # noqa: S311 - jitter, not a secret
        finally:
            self._waiting -= 1

    def are_told_late(self, holder: str) -> bool:
        """Count a refusal of a certificate; return whether it has had so many that this one must be delayed."""
        refused = self._refused.owe(holder)
        self._refused.keep(holder, min(refused, 2 * _REFUSED_AT_ONCE))
        return refused > _REFUSED_AT_ONCE
