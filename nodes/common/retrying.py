"""How long to wait before the next attempt after several failures in a row."""

_DOUBLINGS_MAX = 10
"""By then the wait has reached its maximum. 2 to the power of a day's failures does not fit into a float."""


def double_wait(first_s: float, failures: int, longest_s: float) -> float:
    """Return ``first_s``, doubled for each failure, at most ``longest_s``."""
    return min(longest_s, first_s * 2.0 ** min(failures, _DOUBLINGS_MAX))
