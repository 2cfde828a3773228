"""The time limit for searches that cannot use an index, such as those for a name or for a receipt's reference."""

import time
from collections.abc import Callable

from interbank.deadlines import deadlines
from nodes.rpc.interceptors.base import current_call


def start_scan() -> Callable[[], bool]:
    """Return a function that reports whether a search that has found nothing yet has time for another step.

    The search may use half of the current call's remaining time. It must then return its position, which would be
    lost if the call timed out.
    """
    call = current_call.get(None)
    remaining_s = (call.context.time_remaining() if call else None) or deadlines.slow_call_s
    end_s = time.monotonic() + min(remaining_s, deadlines.slow_call_s) / 2
    return lambda: time.monotonic() < end_s
