"""What a program's entry point does before and during its imports, which take most of the start-up time."""

import faulthandler
import gc
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager

STACK_SIGNAL = signal.SIGUSR1
"""Not SIGABRT, because a core dump would contain private keys and passwords."""
_COLLECT_AFTER = 200_000
"""More objects than the imports of a node create. By default, the collector runs after 700 to 2,000."""


def enable_stack_dump() -> None:
    """Make `STACK_SIGNAL` write the stack of every thread to stderr, and then terminate this process.

    This works even if the process hangs in native code. The stacks contain no values of variables.
    """
    if sys.stderr:  # None if the process was started without it
        faulthandler.register(STACK_SIGNAL, chain=True)


@contextmanager
def quick_imports() -> Iterator[None]:
    """Make the imports in this block faster. Use this only in a program's entry point.

    Modules live as long as the process, so the garbage collector is almost disabled inside the block. Afterwards,
    the collector ignores all objects that existed at the end of the block, even when the process exits.
    """
    thresholds = gc.get_threshold()
    gc.set_threshold(_COLLECT_AFTER)
    try:
        yield
    finally:
        gc.freeze()
        gc.set_threshold(*thresholds)
