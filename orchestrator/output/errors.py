"""The error of a command that cannot do what it was asked to."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path


class CommandError(Exception):
    """Something was not done, or not completed; the message is for people and says why and what to do."""


@contextmanager
def naming(path: Path) -> Iterator[None]:
    """Make system errors name ``path``: "disk full" alone would not say which disk."""
    try:
        yield
    except OSError as error:
        if error.filename is None:
            error.filename = str(path)
        raise
