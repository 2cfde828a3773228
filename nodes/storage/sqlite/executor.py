"""Runs the statements of `nodes.storage.webhooks` on a SQLite file, in a dedicated thread."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import apsw

from nodes.storage.columns import Row
from nodes.storage.errors import DatabaseError, DatabaseUnavailable
from nodes.storage.interface import Executor, Statement
from nodes.storage.sqlite.checksums import as_damage, committed_frames, require_complete_wal
from nodes.storage.sqlite.database import close_database, closing_if_unusable, configure, create_private, wal_path
from nodes.storage.sqlite.schema import check_version, migrate

_BUSY_TIMEOUT_MS = 2000


class SqliteExecutor(Executor):
    """Runs the API's statements on the SQLite file at ``path``."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._connection: apsw.Connection | None = None
        self._thread = ThreadPoolExecutor(1, "sqlite")

    async def run(self, *statements: Statement) -> list[Row]:
        return await asyncio.wrap_future(self._thread.submit(self._run, *statements))

    async def close(self) -> None:
        await asyncio.wrap_future(self._thread.submit(self._close))
        self._thread.shutdown()

    def _run(self, *statements: Statement) -> list[Row]:
        rows: list[Row] = []
        try:
            with self._connection or self._open() as connection:
                for sql, parameters in statements:
                    rows = connection.execute(sql.replace("$", "?"), parameters).fetchall()
        except BaseException as error:
            self._close()
            if damage := as_damage(self._path, error):
                raise damage from error
            if isinstance(error, apsw.Error | OSError):
                kind = DatabaseError if isinstance(error, apsw.ConstraintError) else DatabaseUnavailable
                raise kind(f"cannot use {self._path}: {error}") from error
            raise
        return rows

    def _open(self) -> apsw.Connection:
        self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        create_private(self._path)
        has_wal = wal_path(self._path).exists()
        connection = apsw.Connection(str(self._path))
        with closing_if_unusable(connection, self._path):
            connection.set_busy_timeout(_BUSY_TIMEOUT_MS)
            # Closing a rejected database must not checkpoint its WAL.
            connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, has_wal)
            if has_wal:
                _check_wal(connection)
            check_version(connection, self._path, "api")
            configure(connection)
            migrate(connection, "api")
        self._connection = connection
        return connection

    def _close(self) -> None:
        connection, self._connection = self._connection, None
        if connection:
            close_database(connection)


def _check_wal(connection: apsw.Connection) -> None:
    version = connection.pragma("data_version")
    try:
        require_complete_wal(connection, committed_frames(connection))
    except apsw.CorruptError:
        if connection.pragma("data_version") == version:  # Otherwise the running API has just added the commits.
            raise
