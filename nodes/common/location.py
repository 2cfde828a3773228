"""Where a node keeps its data: a SQLite file, or a PostgreSQL database."""

from dataclasses import dataclass
from pathlib import Path
from urllib.parse import parse_qs

_SCHEMES = ("postgresql://", "postgres://")
_EXAMPLE = "postgresql://USER@HOST:5432/DATABASE"


@dataclass(frozen=True, slots=True)
class PostgresLocation:
    """A PostgreSQL database. ``url`` is a libpq connection URI that has passed `parse_postgres_url`."""

    url: str
    cluster_id: str
    """The database records it when it is created, and refuses any other."""
    password_file: Path | None = None
    """A file with only the password. Without it, libpq looks at PGPASSWORD and ~/.pgpass."""
    require_standby: bool = False
    """Whether to refuse a server that acknowledges commits without a synchronous standby."""

    def __str__(self) -> str:
        return self.url.partition("?")[0]


Location = Path | PostgresLocation


def parse_postgres_url(text: str) -> str:
    """Return ``text``. Raises ValueError, which does not repeat it, unless it is a URL without a password."""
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
    """Return the URL of a PostgreSQL database, or the path of a SQLite file. Raises ValueError."""
    return parse_postgres_url(text) if "://" in text else Path(text)


@dataclass(frozen=True, slots=True)
class LogLocation:
    """The ``folder`` of one process's commit log (`nodes.storage.commit_log`), and the folder of its ``logs``."""

    folder: Path
    logs: Path
    prefix: str = ""
    """Distinguishes the head files of processes that share the folder ``logs``."""

    @property
    def head_files(self) -> tuple[Path, Path]:
        """The two files that record how far the log should reach."""
        return self.folder / "head", self.logs / f"{self.prefix}commit-log.head"

    def delete_heads(self) -> None:
        """Keep the log from passing for complete, because the gateway continues on another host."""
        for path in self.head_files:
            path.unlink(missing_ok=True)
