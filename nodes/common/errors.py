"""Errors that an operator can fix, and how a process reports them."""

import os
from abc import ABCMeta
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple, Self

_STDERR = 2

RECOVER_GATEWAY = "run `cluster recover` (in a deployment, run the gateway's recovery job instead)"
"""A node does not know which platform runs it, so its advice must hold with and without the supervisor."""


class ConfigIssue(NamedTuple):
    """One error in a configuration file.

    ``key`` is the path of the setting, such as ``users[2].role``, and ``line`` is its line number. They are empty
    and 0 if they are unknown.
    """

    key: str
    message: str
    line: int = 0

    def format(self, file: object) -> str:
        """Return ``file:line: key: message``, without the parts that are unknown."""
        place = f"{file}:{self.line}" if self.line else str(file)
        return ": ".join(filter(None, (place, self.key, self.message)))


class ConfigError(Exception):
    """A file, option or resource that the process needs is unusable.

    The message says what is wrong, where, and what to do.
    """

    issues: Sequence[ConfigIssue] = ()

    @classmethod
    def from_issues(cls, file: object, issues: Sequence[ConfigIssue], *, shown_max: int = 100) -> Self:
        """Return an error whose message has one line for each issue in ``file``, up to ``shown_max`` lines."""
        message = "\n".join(issue.format(file) for issue in issues[:shown_max])
        hidden = len(issues) - shown_max
        error = cls(f"{message} (and {hidden:,} more)" if hidden > 0 else message)
        error.issues = issues
        return error


class TransientError(ConfigError):
    """A `ConfigError` that may resolve itself, such as a port that is in use or a certificate not yet valid."""


class RecoveryNeeded(ConfigError):
    """A node's database is stale or damaged, so the node cannot serve until `cluster recover` has run."""


class DiskError(Exception, metaclass=ABCMeta):
    """The disk is full or failing.

    Each store registers the corresponding errors of its database driver as virtual subclasses of this class.
    """


def print_error(text: str) -> None:
    """Write a line to stderr, unbuffered, ignoring failures.

    Stderr is usually a file on the same disk as the database. A full disk must neither crash a process that could
    continue nor prevent one from exiting.
    """
    with suppress(OSError):
        os.write(_STDERR, f"{text}\n".encode())


class CommandError(Exception):
    """A command failed. The message is shown to the user, and states the cause and what to do about it."""


@contextmanager
def errors_with_path(path: Path) -> Iterator[None]:
    """Add ``path`` to an `OSError` that names no file: "disk full" alone does not say which disk."""
    try:
        yield
    except OSError as error:
        if error.filename is None:
            error.filename = str(path)
        raise
