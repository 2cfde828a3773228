"""Stops a long-running command when the reader of its output exits, as in ``cluster logs -f | head -1``."""

import fcntl
import os
import select
import signal
import stat
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress


@contextmanager
def exit_with_reader() -> Iterator[None]:
    """Exit silently with code 0 once stdout is a pipe without a reader, even if the block writes nothing.

    The write end of a pipe selects as readable only when it is broken. Unlike poll(2), this also works on macOS.
    """
    pipe = _stdout_pipe()
    if pipe is None:
        yield
        return

    def exit_if_broken(*_: object) -> None:
        if select.select([pipe], [], [], 0)[0]:  # a socket can cause SIGPIPE, too
            signal.signal(signal.SIGPIPE, signal.SIG_IGN)
            discard_stdout()
            sys.exit()

    def signal_when_broken(thread_id: int) -> None:
        select.select([pipe], [], [])
        signal.pthread_kill(thread_id, signal.SIGPIPE)

    signal.signal(signal.SIGPIPE, exit_if_broken)
    threading.Thread(target=signal_when_broken, args=[threading.get_ident()], daemon=True).start()
    try:
        yield
    finally:
        signal.signal(signal.SIGPIPE, signal.SIG_IGN)  # Python's default


def discard_stdout() -> None:
    """Redirect stdout to /dev/null, so that Python does not fail again when it flushes at exit."""
    with suppress(OSError, ValueError):  # stdout may not be a file
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def _stdout_pipe() -> int | None:
    """Return the descriptor of stdout if it is the write end of a pipe."""
    with suppress(OSError, ValueError):
        descriptor = sys.stdout.fileno()
        is_write_only = fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE == os.O_WRONLY
        if is_write_only and stat.S_ISFIFO(os.fstat(descriptor).st_mode):
            return descriptor
    return None
