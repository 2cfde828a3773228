"""A connection to PostgreSQL that closes at its first error, warning or missed deadline, and never reconnects.

A commit that is waiting for a synchronous standby is already in the primary's log. If that commit is cancelled, it
becomes visible and reports success with only a warning, although a failover would roll it back. For this reason,
every warning is treated as a failure, and a statement is abandoned by closing the socket, never by sending a
cancel request.
"""

import asyncio
import os
import re
import socket
from contextlib import suppress
from typing import Any, Self

import psycopg
from psycopg.conninfo import conninfo_to_dict

from nodes.common.location import PostgresLocation
from nodes.storage.columns import Row
from nodes.storage.errors import CorruptDatabase, DamagedPage, DatabaseError, DatabaseUnavailable

_DEFAULTS: dict[str, Any] = {
    "sslmode": "verify-full",  # libpq ignores it for a Unix socket
    "target_session_attrs": "read-write",
    "connect_timeout": 2,
    "tcp_user_timeout": 2000,
    "keepalives_idle": 1,
    "keepalives_interval": 1,
    "keepalives_count": 2,
}
"""Parameters of libpq that the URL can override. Without the timeouts, a lost host is noticed after minutes."""

# A statement is planned once, perhaps while its table is empty, and must still use the index when it is large.
# The server's timeouts, which managed services often set, would end a long copy, or the idle session that locks a
# staging schema. Each statement has its own deadline instead. Before version 17, there is no transaction_timeout.
_SESSION = """
SET statement_timeout = 0; SET idle_session_timeout = 0;
SELECT set_config('transaction_timeout', '0', false) WHERE current_setting('transaction_timeout', true) <> '0';
SET search_path = {schema}; SET client_min_messages = warning;
SET default_transaction_isolation = 'read committed';
SET plan_cache_mode = force_generic_plan; SET enable_seqscan = off; SET enable_bitmapscan = off; SET jit = off
"""
_REMEDIES = {
    "password": "check the user in the URL, and the password in the password file or in PGPASSWORD",
    "certificate|not support SSL": (
        "the server needs a TLS certificate that is valid for the host in the URL, and is issued by the CA given"
        " in the URL's ?sslrootcert=FILE parameter"
    ),
    "pg_hba.conf|authentication failed|permission denied|not permitted": (
        "configure the server to let this user connect from this host"
    ),
    '" does not exist': "create the missing database or role, or correct the URL",
    "invalid .*(value|port)|bad value|could not match": "correct the URL",
}
"""Maps a pattern in a connection error to a remedy, because libpq has no codes for these errors.

An error that matches no pattern is treated as temporary.
"""
_PRIVILEGE_REMEDY = (
    "; make the user the owner of the database and of its schema, or a member of the role that owns them"
    " (`GRANT owner TO user`)"
)
_PERMANENT_CLASSES = "22", "23", "3F", "42"
"""The SQLSTATE classes for bad data, a violated constraint, a missing schema, and a missing table or privilege."""
_DISCONNECTION_CLASSES = "08", "57P"
"""The SQLSTATE classes for a failed connection, and for a server that shuts down or ends the session."""
_DAMAGE = "XX001", "XX002"
"""The SQLSTATEs for corrupt data and a corrupt index."""
_MISSING_TABLE = "42P01"
_BYTES_PER_S = 2_000_000
"""A statement's deadline grows with its parameters, so that a bulk load is not taken for a hung server."""


class _Driver(psycopg.AsyncConnection[Row]):
    async def cancel_safe(self, *, timeout: float = 0) -> None:  # noqa: ARG002, ASYNC109
        """Hang up instead. psycopg calls this when a task is cancelled during a statement."""
        self.hang_up()

    def hang_up(self) -> None:
        """Shut the socket down, which fails a statement that is in progress."""
        with suppress(psycopg.Error, OSError), socket.socket(fileno=os.dup(self.fileno())) as duplicate:
            duplicate.shutdown(socket.SHUT_RDWR)


class Connection:
    """A connection in autocommit mode. Statements run one at a time, and each has ``timeout_s`` to finish."""

    def __init__(self, driver: _Driver, location: PostgresLocation, timeout_s: float) -> None:
        self.location = location
        self.timeout_s = timeout_s
        self.failure = ""
        """The reason why the connection has ended, or an empty string while it is usable."""
        self.ended = asyncio.Event()
        self.error_type: type[DatabaseError] | None = None
        """If this is set, every failure is raised as this type of exception."""
        self.sqlstate = ""
        self.server = {"host": driver.info.host, "hostaddr": driver.info.hostaddr, "port": str(driver.info.port)}
        """The libpq parameters that select this particular server from the servers listed in the URL."""
        self.notifications: dict[str, str] = {}
        """The latest payload on each channel that this session listens to. Payloads arrive during statements."""
        self._schema = ""
        self._driver = driver
        self._cursor = psycopg.AsyncRawCursor(driver)
        self._lock = asyncio.Lock()
        driver.add_notice_handler(self._on_notice)
        driver.add_notify_handler(lambda notify: self.notifications.update({notify.channel: notify.payload}))

    @classmethod
    async def open(
        cls, location: PostgresLocation, schema: str, name: str, timeout_s: float, **server: Any
    ) -> Self:
        """Connect to the primary, or to the server that ``server`` selects.

        ``name`` appears as the application name in pg_stat_activity. Raises `DatabaseError` if the connection
        fails.
        """
        connection = await cls._connect(location, name, timeout_s, server)
        try:
            await connection._require_own_session(name)
        except BaseException:
            await connection.close()
            raise
        await connection.execute(_SESSION.format(schema=schema), prepare=False)
        connection._schema = schema
        return connection

    async def open_sibling(self, name: str, timeout_s: float) -> Self:
        """Open another connection to the same server and schema. Raises `DatabaseError`."""
        return await self.open(self.location, self._schema, name, timeout_s, **self.server)

    @classmethod
    async def _connect(
        cls, location: PostgresLocation, name: str, timeout_s: float, server: dict[str, Any]
    ) -> Self:
        try:
            given: dict[str, Any] = conninfo_to_dict(location.url)
            parameters = {**_DEFAULTS, **given, **server, "application_name": name, "client_encoding": "UTF8"}
            driver = await _connect_to_any(parameters | _read_password(location))
        except psycopg.Error as error:
            cause = " ".join(str(error).rpartition("All failures were:")[2].split())
            remedy = next((text for pattern, text in _REMEDIES.items() if re.search(pattern, cause)), None)
            if remedy or isinstance(error, psycopg.ProgrammingError):
                raise DatabaseError(f"cannot use {location}: {cause}; {remedy or 'correct the URL'}") from None
            raise DatabaseUnavailable(f"{location} is unavailable: {cause}") from None
        return cls(driver, location, timeout_s)

    async def _require_own_session(self, name: str) -> None:
        """Refuse a pooler that shares the server's sessions among clients, before anything is set in one.

        Any pooler announces a process ID of its own making. Only in session mode do two connections each keep
        a different process of the server.
        """
        if await self._backend_pid() == self._driver.info.backend_pid:
            return
        other = await self._connect(self.location, name, self.timeout_s, self.server)
        try:
            seen = {(each, await each._backend_pid()) for each in (self, self, other) * 3}
        finally:
            await other.close()
        if not len(seen) == len({pid for _, pid in seen}) == 2:
            raise DatabaseError(
                f"{self.location} is a connection pooler, such as PgBouncer, in transaction or statement mode:"
                " connect to PostgreSQL directly, or set pool_mode = session"
            )

    async def _backend_pid(self) -> int:
        return int((await self.execute("SELECT pg_backend_pid()", prepare=False))[0][0])

    async def execute(self, statement: str, *parameters: Any, prepare: bool = True) -> list[Row]:
        """Run a statement with the placeholders $1, $2 and so on, and return its rows.

        If ``prepare`` is False and there are no parameters, ``statement`` can contain several statements. They are
        sent in one message and run as one database transaction, which finishes without any further action by this
        process. The rows of the last statement are returned. Raises `DatabaseError` on any failure.
        """
        timeout_s = self.timeout_s + sum([len(each) for each in parameters if type(each) is str]) / _BYTES_PER_S
        async with self._lock:
            if self.failure:
                raise self.error()
            timer = asyncio.get_running_loop().call_later(timeout_s, self.end, "it did not respond in time")
            try:
                await self._cursor.execute(statement, parameters or None, prepare=prepare, binary=prepare)
                while not prepare and self._cursor.nextset():
                    pass
                rows = await self._cursor.fetchall() if self._cursor.rownumber is not None else []
            except psycopg.Error as error:
                # Only the first line: the details may quote a row, such as one with a password's hash.
                self.sqlstate = self.sqlstate or error.sqlstate or ""
                self.end(error.diag.message_primary or str(error).partition("\n")[0])
            except BaseException:
                self.end("a statement was interrupted")
                raise
            finally:
                timer.cancel()
                if self.failure:
                    await self._driver.close()
            if self.failure:
                raise self.error()
            return rows

    async def value(self, statement: str, *parameters: Any) -> Any:
        """Return the first column of the first row, or None if there is no row."""
        rows = await self.execute(statement, *parameters)
        return rows[0][0] if rows else None

    def end(self, failure: str) -> None:
        """Fail the current statement and all later ones."""
        self.failure = self.failure or failure
        self.ended.set()
        self._driver.hang_up()

    def error(self) -> DatabaseError:
        """Return the exception that reports why the connection has ended."""
        if self.sqlstate in _DAMAGE:
            return DamagedPage(self.location, f"{self.failure} (if that page is in an index, REINDEX repairs it)")
        usual = DatabaseError if self.sqlstate.startswith(_PERMANENT_CLASSES) else DatabaseUnavailable
        kind = CorruptDatabase if self.sqlstate == _MISSING_TABLE else usual
        remedy = _PRIVILEGE_REMEDY if self.sqlstate == "42501" else ""
        error = (self.error_type or kind)(f"{self.location}: {self.failure}{remedy}")
        error.is_refusal = bool(self.sqlstate) and not self.sqlstate.startswith(_DISCONNECTION_CLASSES)
        return error

    async def close(self) -> None:
        """Close the connection without waiting for the server."""
        self.end("the connection was closed")
        async with self._lock:
            await self._driver.close()

    def _on_notice(self, notice: psycopg.errors.Diagnostic) -> None:
        if notice.severity_nonlocalized == "WARNING":
            if notice.sqlstate in _DAMAGE:  # A wrong checksum causes a warning before the error.
                self.sqlstate = notice.sqlstate
            self.end(f"the server warned: {notice.message_primary}")


async def _connect_to_any(parameters: dict[str, Any]) -> _Driver:
    """Try all hosts concurrently. If they were tried in turn, as in libpq, a lost host would delay a failover."""
    hosts, ports = (str(parameters.get(key, "")).split(",") for key in ("host", "port"))
    ports *= len(hosts) if len(ports) == 1 else 1
    if len(hosts) == 1 or len(hosts) != len(ports) or "hostaddr" in parameters:
        return await _Driver.connect(autocommit=True, **parameters)
    servers: list[dict[str, Any]] = [{"host": host, "port": port} for host, port in zip(hosts, ports, strict=True)]
    attempts = [asyncio.create_task(_Driver.connect(autocommit=True, **parameters | each)) for each in servers]
    driver, errors = None, []
    try:
        for finished in asyncio.as_completed(attempts):
            try:
                return (driver := await finished)
            except psycopg.OperationalError as error:
                errors.append(str(error))
        raise psycopg.OperationalError("; ".join(sorted(errors)))
    finally:
        for attempt in attempts:
            attempt.cancel()
        for other in await asyncio.gather(*attempts, return_exceptions=True):
            if isinstance(other, _Driver) and other is not driver:
                await other.close()


def _read_password(location: PostgresLocation) -> dict[str, Any]:
    if location.password_file is None:
        return {}
    try:
        password = location.password_file.read_text(encoding="utf-8").rstrip("\r\n")
    except (OSError, ValueError) as error:
        cause = error.strerror if isinstance(error, OSError) else "it is not text"
        raise DatabaseError(
            f"cannot read the password file {location.password_file} ({cause}): make sure that it contains the"
            f" password for {location}, and that the user who runs this process can read it"
        ) from None
    return {"password": password}
