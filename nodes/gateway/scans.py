"""The time limit of the searches that have no index: those of the audit log, and of accounts by status."""

import time
from collections.abc import Callable

from interbank.deadlines import deadlines
from nodes.rpc.interceptors.base import current_call


def start_scan() -> Callable[[], bool]:
    """Return a function that tells whether a search without a result may take another step.

    The search may use half of the current call's time. It then returns its position, which a timeout would lose.
    """
    call = current_call.get(None)
    remaining_s = (call.context.time_remaining() if call else None) or deadlines.slow_call_s
    end_s = time.monotonic() + min(remaining_s, deadlines.slow_call_s) / 2
    return lambda: time.monotonic() < end_s
