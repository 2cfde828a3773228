"""Valid logins, and the passwords that users chose themselves, in the gateway's database."""

from collections.abc import Iterable
from typing import Any, NamedTuple

import apsw

from nodes.common.failpoints import failpoint

SESSION_SCHEMA = """
CREATE TABLE login (
    token_id TEXT PRIMARY KEY,
    user TEXT NOT NULL,
    user_stamp TEXT NOT NULL,
    certificate TEXT NOT NULL,
    thumbprint TEXT NOT NULL,
    since REAL NOT NULL,
    expires_at REAL NOT NULL
) STRICT, WITHOUT ROWID;
CREATE TABLE own_password (
    user TEXT PRIMARY KEY,
    password_hash TEXT NOT NULL,
    instead_of TEXT NOT NULL
) STRICT, WITHOUT ROWID;
"""


class Session(NamedTuple):
    """A login that has not ended; times are in seconds since 1970."""

    token_id: str
    user: str
    user_stamp: str
    """Changes with the user's role and password, which ends the login."""
    certificate: str
    """The path of its identity, such as ``client/shell``."""
    thumbprint: str
    """Of exactly that certificate."""
    since: float
    expires_at: float


class PasswordOverride(NamedTuple):
    """Valid while the users file has the hash ``instead_of``: a later change by the operator takes precedence."""

    password_hash: str
    instead_of: str


NewPassword = tuple[str, PasswordOverride | None]
"""(user, the chosen password; None if it is no longer valid)."""


class SessionStore:
    """Both tables of one database."""

    def __init__(self, connection: apsw.Connection) -> None:
        self._connection = connection

    def logins(self) -> list[Session]:
        """Return all logins on record, oldest first."""
        rows: Any = self._connection.execute("SELECT * FROM login ORDER BY since")
        return [Session(*row) for row in rows]

    def own_passwords(self) -> dict[str, PasswordOverride]:
        """Return the chosen passwords, by user."""
        rows: Any = self._connection.execute("SELECT * FROM own_password")
        return {user: PasswordOverride(*password) for user, *password in rows}

    def write(self, ended: Iterable[str], begun: Iterable[Session], passwords: Iterable[NewPassword]) -> None:
        """Record ended logins (by token id), new logins and new passwords, durably and in one transaction."""
        failpoint("gateway.session.before-write")
        with self._connection:
            self._connection.executemany("DELETE FROM login WHERE token_id = ?", [(each,) for each in ended])
            self._connection.executemany("INSERT INTO login VALUES (?, ?, ?, ?, ?, ?, ?)", begun)
            for user, password in passwords:
                self._connection.execute("DELETE FROM own_password WHERE user = ?", (user,))
                if password is not None:
                    self._connection.execute("INSERT INTO own_password VALUES (?, ?, ?)", (user, *password))
