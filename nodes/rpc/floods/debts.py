"""Who owes how much, decreasing over time: a leaky bucket for each debtor."""

from collections.abc import Callable, Hashable

from nodes.common.newest import keep_newest


class Debts:
    """Keeps at most ``debtors_max`` debtors, and drops the one updated longest ago. ``clock`` gives seconds."""

    def __init__(self, clock: Callable[[], float], *, melts_each_s: float, debtors_max: int) -> None:
        self._clock = clock
        self._melts_each_s = melts_each_s
        self._debtors_max = debtors_max
        self._owed: dict[Hashable, tuple[float, float]] = {}

    def __len__(self) -> int:
        return len(self._owed)

    def owe(self, debtor: Hashable, more: float = 1.0) -> float:
        """Add ``more`` to a debt, and return what is owed now."""
        now = self._clock()
        before, at = self._owed.get(debtor, (0.0, now))
        # A wall clock can go back. That must not raise the debt.
        owed = max(0.0, before - max(0.0, now - at) * self._melts_each_s) + more
        self.keep(debtor, owed)
        return owed

    def keep(self, debtor: Hashable, owed: float) -> None:
        """Set a debt."""
        if owed > 0:
            keep_newest(self._owed, debtor, (owed, self._clock()), self._debtors_max)
        else:
            self._owed.pop(debtor, None)
