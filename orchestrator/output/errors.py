"""The exit codes of commands, and the handling of SIGTERM."""

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager

import click

OK = 0
FAILED = 1
USAGE = 2
DECLINED = 3
"""Non-interactive `cluster shell`: a payment was declined. The sender of alerts: a delivery has failed."""
QUEUED = 4
"""Non-interactive `cluster shell`: a payment is waiting in the outbox."""
OUTCOME_UNKNOWN = 7
"""A request was sent, but its outcome is unknown.

A non-interactive `cluster shell` exits with this code if a refund, authorization, capture, void, charge or
approval received no response, or if `pay-file` stopped before every payment had an outcome. These requests are not
queued. `cluster apply` exits with it if the gateway does not respond, and so do the commands that move money in
one account or for a recall.
"""
AUDIT_FAILED = 8
"""`cluster audit` found that records disagree or money is unaccounted for. Also a bit of `cluster status`."""
INCOMPLETE = 9
"""`cluster conform`: no case has failed, but one was not run. `cluster audit`: a bank could not be read."""
NEEDS_ATTENTION = 16
"""`cluster status` or `cluster bank status` shows a warning."""
STATUS_UNKNOWN = 64
"""`cluster status` could not determine the state of the nodes. This is not a sum of its bits."""
INTERRUPTED = 130


class OutcomeUnknownError(click.ClickException):
    """Ends a command whose request may have taken effect."""

    exit_code = OUTCOME_UNKNOWN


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
