"""Limits how many calls a certificate may open and cancel, which costs a node more than the client.

Each cancelled call adds to a debt that decreases over time; one with too much metadata or an unreadable request
adds by its size. A caller that owes too much is cut off for a while. Nothing else stops a program that opens and
resets calls as fast as it can (CVE-2023-44487), since everyone else waits behind what it leaves in the queue.

The limit is far above what an honest program reaches: one that exits with as many calls in flight as a certificate
may have, one whose calls time out again and again, or one that has tried for 15 seconds to reach a frozen node.
"""

from collections.abc import Callable

from nodes.rpc.floods.debts import Debts

CUT_OFF_S = 30.0
_OWED_MAX = 1500.0
_MELTS_EACH_S = 200.0
_DEBTORS_MAX = 1000


class WastedCalls:
    """Tracks who owes how much, and who is cut off. ``clock`` gives monotonic seconds."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._owed = Debts(clock, melts_each_s=_MELTS_EACH_S, debtors_max=_DEBTORS_MAX)
        self._cut_off_until: dict[str, float] = {}
        """When each cut-off ends, the latest last."""

    def __bool__(self) -> bool:
        """Return whether anybody is cut off."""
        if self._cut_off_until and next(reversed(self._cut_off_until.values())) <= self._clock():
            self._cut_off_until.clear()
        return bool(self._cut_off_until)

    def charge(self, holder: str, calls: float = 1.0) -> bool:
        """Charge a certificate for ``calls`` wasted calls; return whether this cuts it off."""
        if self._owed.owe(holder, calls) <= _OWED_MAX:
            return False
        self._owed.keep(holder, 0)
        was_cut_off = self.is_cut_off(holder)
        self._cut_off_until.pop(holder, None)
        self._cut_off_until[holder] = self._clock() + CUT_OFF_S
        return not was_cut_off

    def pardon(self, holder: str) -> None:
        """Take one call off a certificate's debt."""
        self._owed.owe(holder, -1)

    def is_cut_off(self, holder: str) -> bool:
        """Return whether a certificate is cut off."""
        until = self._cut_off_until.get(holder)
        if until is None:
            return False
        if until <= self._clock():
            del self._cut_off_until[holder]
            return False
        return True
