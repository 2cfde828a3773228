"""A clock that stands still until a test sets it."""


class Clock:
    """Returns ``now_s`` when called."""

    now_s = 1_800_000_000.0

    def __call__(self) -> float:
        return self.now_s
