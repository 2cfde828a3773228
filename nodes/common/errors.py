"""Errors that people can fix, and how a process reports them on stderr as far as possible.

Stderr is a file on the same disk as the databases. When that is full, writing to it fails too. That must neither
keep a process from ending nor end one that would go on.
"""

import os
from contextlib import suppress

_STDERR = 2


class ConfigError(Exception):
    """A program needs something that it cannot use. The message says what, where in it, why, and what to do."""


class TransientError(ConfigError):
    """The same, but it may pass on its own: a port is released, time goes on, a clock is set."""


def complain(text: str) -> None:
    """Write a line to stderr, unbuffered, so that no flush can fail at the end of the process."""
    with suppress(OSError):
        os.write(_STDERR, f"{text}\n".encode())
