"""Errors that people can fix, and how a process reports them on stderr as far as possible.

Stderr is a file on the same disk as the databases. When that is full, writing to it fails too. That must neither
keep a process from ending nor end one that would go on.
"""

import os
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple, Self

_STDERR = 2


class ConfigIssue(NamedTuple):
    """One error in a configuration file, at a ``key`` such as ``users[2].role`` and a ``line``, where known."""

    key: str
    message: str
    line: int = 0

    def format(self, file: object) -> str:
        """Return ``file:line: key: message``, without the parts that are unknown."""
        place = f"{file}:{self.line}" if self.line else str(file)
        return ": ".join(filter(None, (place, self.key, self.message)))


class ConfigError(Exception):
    """A file, key or option cannot be used. The message says what is wrong, where, and what to do."""

    issues: Sequence[ConfigIssue] = ()

    @classmethod
    def from_issues(cls, file: object, issues: Sequence[ConfigIssue], *, shown_max: int = 100) -> Self:
        """Return an error whose message has a line for each of the first ``shown_max`` issues in ``file``."""
        message = "\n".join(issue.format(file) for issue in issues[:shown_max])
        hidden = len(issues) - shown_max
        error = cls(f"{message} (and {hidden:,} more)" if hidden > 0 else message)
        error.issues = issues
        return error


class TransientError(ConfigError):
    """The same, but it may pass on its own: a port is released, time goes on, a clock is set."""


def complain(text: str) -> None:
    """Write a line to stderr, unbuffered, so that no flush can fail at the end of the process."""
    with suppress(OSError):
        os.write(_STDERR, f"{text}\n".encode())
