"""Loads users.json for the gateway, at start-up and whenever the file changes."""

import stat
import time
from collections.abc import Callable, Collection, Generator, Mapping
from contextlib import suppress
from pathlib import Path

from nodes.common.errors import ConfigError, TransientError
from nodes.security.users import User, describe_unknown_banks, parse_user_batches, read_users_file, users_by_bank

Users = Mapping[str, User]
"""The users by name."""

_REGISTRATION_GRACE_S = 10.0


def load_users(path: Path) -> Users:
    """Read the users file, without balances.

    Raises `TransientError`, so that the supervisor starts the gateway again until the file is corrected.
    """
    steps = load_users_incrementally(path)
    try:
        while True:
            next(steps)
    except StopIteration as result:
        users: Users = result.value
        return users
    except ConfigError as error:
        raise TransientError(str(error)) from error


def load_users_incrementally(path: Path) -> Generator[None, None, Users]:
    """Read the users file, yielding every few milliseconds so that payments continue.

    Raises a `ConfigError` of one line, or `TransientError` if reading the same file again may succeed.
    """
    with suppress(OSError):  # reading the file reports the same error
        if path.stat().st_mode & stat.S_IWOTH:
            raise ConfigError(f"{path} can be changed by everybody: chmod o-w {path}")
    text = read_users_file(path)
    users: dict[str, User] = {}
    try:
        for batch in parse_user_batches(text, file=path):
            users |= {user.name: user for user in batch}
            yield
    except ConfigError as error:
        raise ConfigError.from_issues(path, error.issues, shown_max=1) from error
    return users


class AccountHolders:
    """Finds accounts in the users file at banks that have never registered, which may be typing errors.

    ``clock`` returns monotonic seconds. Banks that start with the gateway get ten seconds to register.
    """

    def __init__(self, path: Path, clock: Callable[[], float] = time.monotonic) -> None:
        self._file = path.name
        self._clock = clock
        self._grace_ends_s = clock() + _REGISTRATION_GRACE_S
        self._users_by_bank: Mapping[str, list[str]] = {}

    def use_users(self, users: Users) -> None:
        """Replace the users."""
        self._users_by_bank = users_by_bank(users.values())

    def check_banks(self, registered: Collection[str]) -> list[str]:
        """Return a warning for each bank that has accounts but is not ``registered``."""
        if self._clock() < self._grace_ends_s:
            return []
        advice = "which has never registered here: correct the name, remove the account, or start that bank"
        unknown = describe_unknown_banks(self._users_by_bank, registered)
        return [f"{self._file}: {accounts}, {advice}" for accounts in unknown]
