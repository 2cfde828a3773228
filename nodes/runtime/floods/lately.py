"""Whether somebody else has been here in the last seconds, for whom it is worth giving way."""

from collections.abc import Callable

_LATELY_S = 5.0
_NAMES_MAX = 8
"""One or two would answer the question, if none of them were ever forgotten."""


class Lately:
    """The last few names that were noted. ``clock`` gives monotonic seconds."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._noted_s: dict[str, float] = {}
        """The newest comes last."""

    def note(self, name: str) -> None:
        """Record that ``name`` is here now."""
        self.forget(name)
        self._noted_s[name] = self._clock()
        if len(self._noted_s) > _NAMES_MAX:
            self.forget(next(iter(self._noted_s)))

    def forget(self, name: str) -> None:
        """Treat ``name`` as if it had never been here."""
        self._noted_s.pop(name, None)

    def has_other_than(self, name: str) -> bool:
        """Return whether anybody but ``name`` has been here lately."""
        for other, noted_s in reversed(self._noted_s.items()):
            if other != name:
                return self._clock() - noted_s < _LATELY_S
        return False
