"""Describes where a node keeps its data: in a SQLite file or in a PostgreSQL database."""

from dataclasses import dataclass
from pathlib import Path
from urllib.parse import parse_qs

MANIFEST = "backup.json"
"""The file that marks a directory as a backup, and lists its contents."""
_SCHEMES = ("postgresql://", "postgres://")
_EXAMPLE = "postgresql://USER@HOST:5432/DATABASE"


@dataclass(frozen=True, slots=True)
class PostgresLocation:
    """The location of a PostgreSQL database. ``url`` is a libpq connection URI checked by `parse_postgres_url`."""

    url: str
    cluster_id: str
    """The ID of the cluster. A database records it at creation, and cannot then be opened with another ID."""
    password_file: Path | None = None
    """A file that contains only the password. If it is None, libpq uses PGPASSWORD or ~/.pgpass."""
    require_standby: bool = False
    """Whether to refuse a server that acknowledges commits without a synchronous standby."""

    def __str__(self) -> str:
        return self.url.partition("?")[0]


Location = Path | PostgresLocation


def parse_postgres_url(text: str) -> str:
    """Return ``text`` if it is a PostgreSQL URL that includes a database name and no password.

    Otherwise, raise ValueError. The error does not quote ``text``, because it may contain a password.
    """
    if not text.startswith(_SCHEMES) or not text.isprintable():
        raise ValueError(f"must be a URL such as {_EXAMPLE}")
    # As libpq does, end the user at an @ before the first slash. An @ in the path means a password with a slash.
    authority, _, rest = text.partition("://")[2].partition("/")
    path, _, query = rest.partition("?")
    has_password = ":" in authority.rpartition("@")[0] or (":" in authority and "@" in path)
    if has_password or {"password", "sslpassword"} & parse_qs(query).keys():
        raise ValueError(
            "must not contain the password: put it in a password file or in the PGPASSWORD environment variable"
        )
    if not path:
        raise ValueError(f"must include the database name, as in {_EXAMPLE}")
    return text


def parse_database(text: str) -> str | Path:
    """Return the URL of a PostgreSQL database or the path of a SQLite file. Raises ValueError for a bad URL."""
    return parse_postgres_url(text) if "://" in text else Path(text)


@dataclass(frozen=True, slots=True)
class LogLocation:
    """The location of one process's commit log (`nodes.storage.commit_log`).

    ``folder`` is the directory of the commit log, and ``logs`` is the directory of the process's other logs.
    """

    folder: Path
    logs: Path
    prefix: str = ""
    """A file name prefix that distinguishes the head files of processes that share the directory ``logs``."""

    @property
    def head_files(self) -> tuple[Path, Path]:
        """The two files that record how far the log should reach."""
        return self.folder / "head", self.logs / f"{self.prefix}commit-log.head"

    def delete_heads(self) -> None:
        """Delete the head files when the gateway moves to another host, so no recovery continues this log."""
        for path in self.head_files:
            path.unlink(missing_ok=True)
