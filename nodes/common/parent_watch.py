"""Makes a process exit when its parent dies, so that a killed supervisor leaves no orphans.

Two mechanisms are combined, because each has a gap. The kernel's parent-death signal exists only on Linux, and is
tied to the thread that started the process. The lifeline, a pipe whose write end only the parent holds, closes
when the parent dies, but a stopped process does not notice that.
"""

import ctypes
import os
import signal
import sys
import threading
from contextlib import suppress

_PR_SET_PDEATHSIG = 1


def exit_with_parent(lifeline_fd: int | None) -> None:
    """Exit when the parent dies. Call this first, in the main thread. Does nothing without a lifeline."""
    if lifeline_fd is None:
        return
    os.set_inheritable(lifeline_fd, False)
    os.set_blocking(lifeline_fd, True)
    if sys.platform == "linux":
        parent = os.getppid()
        ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
        if os.getppid() != parent:
            os._exit(0)
    threading.Thread(target=_exit_at_eof, args=(lifeline_fd,), daemon=True, name="lifeline").start()


def _exit_at_eof(lifeline_fd: int) -> None:
    with suppress(OSError):  # an unreadable pipe also means that the parent is gone
        while os.read(lifeline_fd, 1):
            pass
    os._exit(0)


def parse_descriptor(text: str) -> int:
    """Return the number of an inherited file descriptor. Raises ValueError unless it is open."""
    try:
        os.fstat(int(text))
    except (ValueError, OverflowError, OSError):
        raise ValueError(f"{text!r} is not an open descriptor") from None
    return int(text)
