"""Sessions and password overrides in the gateway's database."""

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import apsw

from nodes.common.failpoints import failpoint

SESSION_SCHEMA = """
CREATE TABLE session (
    token_id TEXT PRIMARY KEY,
    user TEXT NOT NULL,
    credential_digest TEXT NOT NULL,
    certificate TEXT NOT NULL,
    thumbprint TEXT NOT NULL,
    created_at REAL NOT NULL,
    expires_at REAL NOT NULL
) STRICT, WITHOUT ROWID;
CREATE TABLE password_override (
    user TEXT PRIMARY KEY,
    password_hash TEXT NOT NULL,
    replaced_hash TEXT NOT NULL
) STRICT, WITHOUT ROWID;
"""
_SELECT_SESSIONS = """
SELECT token_id, user, credential_digest, certificate, thumbprint, created_at, expires_at
FROM session ORDER BY created_at
"""


class Session(NamedTuple):
    """A session that has not been ended, although it may have expired. Times are Unix times."""

    token_id: str
    user: str
    credential_digest: str
    """A digest of the user's role and password hash. The session ends when it changes."""
    certificate: str
    """The identity of the client certificate, such as ``client/shell``."""
    thumbprint: str
    created_at: float
    expires_at: float


class PasswordOverride(NamedTuple):
    """A password that a user chose. It applies only while users.json still has ``replaced_hash``."""

    password_hash: str
    replaced_hash: str


class SessionStore:
    """Reads and writes both tables."""

    def __init__(self, connection: apsw.Connection) -> None:
        self._connection = connection

    def load_sessions(self) -> list[Session]:
        """Return all sessions, oldest first."""
        rows: Any = self._connection.execute(_SELECT_SESSIONS)
        return [Session(*row) for row in rows]

    def load_overrides(self) -> dict[str, PasswordOverride]:
        """Return the password overrides by user."""
        rows: Any = self._connection.execute("SELECT user, password_hash, replaced_hash FROM password_override")
        return {user: PasswordOverride(*hashes) for user, *hashes in rows}

    def commit(
        self,
        *,
        ended: Iterable[str] = (),
        created: Iterable[Session] = (),
        overrides: Mapping[str, PasswordOverride | None] | None = None,
    ) -> None:
        """Apply changes in one durable transaction.

        ``ended`` holds token ids. ``overrides`` is by user; a value of None deletes the override.
        """
        failpoint("gateway.session.before-write")
        with self._connection as database:
            database.executemany("DELETE FROM session WHERE token_id = ?", [(token_id,) for token_id in ended])
            database.executemany("INSERT INTO session VALUES (?, ?, ?, ?, ?, ?, ?)", created)
            for user, override in (overrides or {}).items():
                database.execute("DELETE FROM password_override WHERE user = ?", (user,))
                if override is not None:
                    database.execute("INSERT INTO password_override VALUES (?, ?, ?)", (user, *override))
