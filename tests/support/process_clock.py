"""Checks the clock of the test's own process, as a node does."""

import time
from collections.abc import Iterator
from contextlib import contextmanager

from nodes.common.clock import clock


@contextmanager
def unconfirmed_clock(error_s: float = 0) -> Iterator[None]:
    """Within the block, the process has started with a clock that is ``error_s`` ahead."""
    before = dict(vars(clock))
    clock.wall_us = lambda: int((time.time() + error_s) * 1_000_000)
    clock.start(max_offset_s=30)
    try:
        yield
    finally:
        vars(clock).update(before)
