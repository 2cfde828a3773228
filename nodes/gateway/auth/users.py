"""The gateway's users, read from users.json at the start and whenever it changes."""

import stat
import time
from collections.abc import Callable, Collection, Generator, Mapping
from pathlib import Path
from types import MappingProxyType

from nodes.common.errors import ConfigError, TransientError
from nodes.security.users import User, UsersMistaken, find_strays, finish, list_holders, parse_in_steps

Users = Mapping[str, User]
"""The users by name."""

_REGISTERED_WITHIN_S = 10.0
"""How long banks have to register for the first time before accounts at missing banks are reported."""


def load_users(path: Path) -> Users:
    """Read the users file. The users have no balances: those belong to the banks.

    Raises `TransientError`: whoever changed the file will fix it, and a starting gateway waits for that.
    """
    try:
        return finish(load_in_steps(path))
    except ConfigError as error:
        raise TransientError(str(error)) from error


def load_in_steps(path: Path) -> Generator[None, None, Users]:
    """Do the same a few milliseconds at a time: payments must not wait while ten thousand users are read.

    Raises `ConfigError`, and `TransientError` only if the same file may be readable later.
    """
    try:
        if path.stat().st_mode & stat.S_IWOTH:
            raise ConfigError(f"{path} can be changed by everybody: chmod o-w {path}")
        text = path.read_text(encoding="utf-8-sig")
        yield
        users = yield from parse_in_steps(text)
        yield
    except FileNotFoundError as error:
        raise ConfigError(f"there is no users file {path}: put it back, each backup has a copy") from error
    except UnicodeDecodeError as error:
        raise ConfigError(f"{path}: not UTF-8 text at byte {error.start}; save it as UTF-8") from error
    except OSError as error:
        raise TransientError(f"cannot read the users file {path}: {error.strerror}") from error
    except UsersMistaken as error:
        raise ConfigError(f"{path}:{error}") from error
    return MappingProxyType({user.name: user for user in users})


class AccountHolders:
    """Who has accounts at which bank, from the users file ``path``; ``clock`` returns seconds that never go back.

    The gateway keeps no accounts, and accepts a file that names a bank which has never registered: it
    may still do so. The gateway's status reports such banks.
    """

    def __init__(self, path: Path, clock: Callable[[], float] = time.monotonic) -> None:
        self._file = path.name
        self._clock = clock
        self._silent_until_s = clock() + _REGISTERED_WITHIN_S
        self._holders: Mapping[str, list[str]] = {}

    def use_users(self, users: Users) -> None:
        """Use these users from now on."""
        self._holders = list_holders(users.values())

    def find_strays(self, banks: Collection[str]) -> list[str]:
        """Return a line for each bank with accounts that is not in ``banks``: whose they are, and what to do."""
        if self._clock() < self._silent_until_s:
            return []
        advice = "which has never registered here: correct the name, take the account out, or start that bank"
        return [f"{self._file}: {stray}, {advice}" for stray in find_strays(self._holders, banks).values()]
