"""Errors that an operator can fix, and how a process reports them."""

import os
from contextlib import suppress

_STDERR = 2


class ConfigError(Exception):
    """A file, option or resource that the process needs is unusable.

    The message says what is wrong, where, and what to do.
    """

    hint = ""
    """Advice that a node appends to the message when it exits because of this error."""


class TransientError(ConfigError):
    """A `ConfigError` that may resolve itself, such as a port that is in use or a certificate not yet valid."""


def print_error(text: str) -> None:
    """Write a line to stderr, unbuffered, ignoring failures.

    Stderr is usually a file on the same disk as the database. A full disk must neither crash a process that could
    continue nor prevent one from exiting.
    """
    with suppress(OSError):
        os.write(_STDERR, f"{text}\n".encode())
