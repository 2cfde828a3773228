"""How a command ends: its exit codes, its error, and termination by a signal."""

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

OK = 0
FAILED = 1
USAGE = 2
DECLINED = 3
"""Non-interactive `cluster shell`: a payment was declined."""
QUEUED = 4
"""Non-interactive `cluster shell`: a payment is waiting in the outbox."""
ALREADY_PAID = 5
"""Non-interactive `cluster shell`: a line repeated a payment of a run that ended early. It had been paid."""
ALREADY_FAILED = 6
"""The same, but it had not been paid."""
OUTCOME_UNKNOWN = 7
"""Non-interactive `cluster shell`: a refund, authorization, capture or void got no response, and is not queued.
Or `pay-file` stopped before every payment had an outcome."""
AUDIT_FAILED = 8
"""`cluster audit`, and one bit of `cluster status`: records disagree, or money was created or lost."""
INCOMPLETE = 9
"""`cluster conform`: no case has failed, but one was not run."""
STATUS_UNKNOWN = 64
"""`cluster status` could not determine the state of the nodes. This is not a sum of its bits."""
INTERRUPTED = 130


class CommandError(Exception):
    """A command failed. The message is shown to the user: it gives the cause and the remedy."""


@contextmanager
def errors_with_path(path: Path) -> Iterator[None]:
    """Add ``path`` to an `OSError` that names no file: "disk full" alone does not say which disk."""
    try:
        yield
    except OSError as error:
        if error.filename is None:
            error.filename = str(path)
        raise


@contextmanager
def sigterm_as_ctrl_c() -> Iterator[None]:
    """Raise `KeyboardInterrupt` on SIGTERM within the block, so that the command cleans up.

    Has no effect outside the main thread, which alone receives signals.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    previous = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, previous)
