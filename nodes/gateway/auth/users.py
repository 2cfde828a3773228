"""Loads users.json for the gateway, at start-up and whenever the file changes."""

import stat
from collections.abc import Generator, Mapping
from contextlib import suppress
from pathlib import Path

from nodes.common.errors import ConfigError, TransientError
from nodes.security.users import User, parse_user_batches, read_users_file

Users = Mapping[str, User]
"""The users by name."""


def load_users(path: Path, currency: str) -> Users:
    """Read the users file, with limits in ``currency`` and without balances.

    Raises `TransientError`, so that the supervisor starts the gateway again until the file is corrected.
    """
    steps = load_users_incrementally(path, currency)
    try:
        while True:
            next(steps)
    except StopIteration as result:
        users: Users = result.value
        return users
    except ConfigError as error:
        raise TransientError(str(error)) from error


def load_users_incrementally(path: Path, currency: str) -> Generator[None, None, Users]:
    """Read the users file, yielding every few milliseconds so that payments continue.

    Raises a `ConfigError` of one line, or `TransientError` if reading the same file again may succeed.
    """
    with suppress(OSError):  # reading the file reports the same error
        if path.stat().st_mode & stat.S_IWOTH:
            raise ConfigError(f"{path} can be changed by everybody: chmod o-w {path}")
    text = read_users_file(path)
    users: dict[str, User] = {}
    try:
        for batch in parse_user_batches(text, currency, file=path, has_balances=False):
            users |= {user.name: user for user in batch}
            yield
    except ConfigError as error:
        raise ConfigError.from_issues(path, error.issues, shown_max=1) from error
    return users
