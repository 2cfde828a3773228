"""When a node's garbage collector runs.

Payments create no cycles, but enough objects for the collector to cost a sixth of the time, so by itself it runs
seldom. gRPC, however, leaves a cycle behind for each call. Those of 17,000 calls took a tenth of a second to
collect, in which the node served nobody. So they are collected a hundred at a time.
"""

import asyncio
import gc

_OBJECTS, _YOUNG_RUNS, _MIDDLE_RUNS = 100_000, 20, 50
"""After how many of each the next older generation is due, as in `gc.set_threshold`."""
_CALLS_EACH_RUN = 100


def spare_the_collector() -> None:
    """Call this once, when all modules are loaded."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(_OBJECTS, _YOUNG_RUNS, _MIDDLE_RUNS)


def collect_soon(generation: int = 0) -> None:
    """Collect what the call that has just arrived leaves behind.

    Not right now: the collector would find it in use, and rarely look at it again.
    """
    asyncio.get_running_loop().call_soon(gc.collect, generation)


class Sweeper:
    """Runs the collector as calls arrive. For one event loop."""

    def __init__(self) -> None:
        self._calls = 0

    def called(self) -> None:
        """Count a call."""
        self._calls += 1
        runs, rest = divmod(self._calls, _CALLS_EACH_RUN)
        if not rest:
            # Always the middle generation too: a thousand waiting calls gathered there took 30 ms to look through.
            # And the collector no longer starts by itself, so the oldest is due here as well.
            collect_soon(1 if runs % (_YOUNG_RUNS * _MIDDLE_RUNS) else 2)
