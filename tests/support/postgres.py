"""Real PostgreSQL servers for tests, started as the supervisor starts its own: with TLS and passwords."""

import os
import pwd
import shutil
import signal
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from typing import Any

import psutil
import psycopg
import pytest

from interbank.names import PeerKind
from nodes.common.errors import CommandError
from nodes.common.location import PostgresLocation
from orchestrator.config.ports import reserve_port
from orchestrator.supervisor.postmaster import find_programs, read_state
from orchestrator.supervisor.process import module_command
from tests.support.credentials import Authority
from tests.support.scratch import scratch_directory
from tests.support.timing import wait_until
from tests.support.tools import require_programs, skip_for_lack_of

CLUSTER_ID = "test-cluster"
PASSWORD = "correct-horse-battery"
"""That of the superuser, and of the ordinary role ``node`` that owns the databases."""


class Postgres:
    """One server, with its files in ``folder``. With a ``primary`` it is a standby of that, named ``standby``."""

    def __init__(self, folder: Path, primary: Postgres | None = None) -> None:
        try:
            programs = find_programs()
        except CommandError:
            skip_for_lack_of("PostgreSQL 15 or newer")
        self.data, self.port, self.password_file = folder / "data", reserve_port(), folder / "password"
        self.data.mkdir(mode=0o700, parents=True)
        self.password_file.write_text(f"{PASSWORD}\n")
        self._numbers = count(1)
        if primary:
            self.ca: Path = primary.ca
            source = f"{primary.url('postgres', 'postgres')}&password={PASSWORD}&application_name=standby"
            copy = [f"{programs}/pg_basebackup", f"-D{self.data}", "-d", source, "-R", "-N", "--checkpoint=fast"]
            subprocess.run([*copy, "--wal-method=fetch"], check=True)
            # Its user cannot read the CA, nor look for a client certificate in this user's home.
            source = source.replace(f"sslrootcert={self.ca}", "sslmode=require&sslcert=none")
            (self.data / "postgresql.auto.conf").write_text(f"primary_conninfo = '{source}'\n")
        else:
            self._create(Authority(folder))
        self._chown()

    def _create(self, authority: Authority) -> None:
        self._chown()
        roles = f"ALTER ROLE postgres PASSWORD '{PASSWORD}'\nCREATE ROLE node LOGIN PASSWORD '{PASSWORD}'\n"
        for task, script in (("init", ""), ("sql", roles)):
            subprocess.run(self._command(task), input=script, text=True, check=True, stdout=subprocess.DEVNULL)
        self.ca, certificate, key = authority.leaf(authority.identity(PeerKind.GATEWAY))[:3]
        shutil.copy(certificate, self.data / "server.crt")
        shutil.copy(key, self.data / "server.key")
        rules = [f"hostssl {database} all samehost scram-sha-256\n" for database in ("all", "replication")]
        (self.data / "pg_hba.conf").write_text("".join(rules))

    def _chown(self) -> None:
        if os.geteuid() == 0:
            for path in (self.data, *self.data.rglob("*")):
                os.chown(path, *pwd.getpwnam("nobody")[2:4])

    def _command(self, task: str) -> list[str]:
        return [*module_command("orchestrator.supervisor.postmaster", data=self.data, do=task, port=self.port)]

    def start(self) -> None:
        """Start it, and wait until it accepts connections."""
        log = self.data.with_name("server.log")
        with log.open("ab") as output:
            self.process = subprocess.Popen(self._command("serve"), stdout=output, stderr=output, process_group=0)

        def is_ready() -> bool:
            assert self.process.poll() is None, log.read_text()
            return read_state(self.data) == (self.process.pid, "ready")

        wait_until(is_ready, "PostgreSQL accepts connections")

    def stop(self) -> None:
        """Stop it without a checkpoint, like a crash."""
        self.process.send_signal(signal.SIGQUIT)
        self.process.wait()

    def __enter__(self) -> Postgres:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()
        shutil.rmtree(self.data)

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """Stop all of its processes with SIGSTOP until the block ends."""
        postmaster = psutil.Process(self.process.pid)
        postmaster.suspend()
        stopped = [postmaster]
        try:
            for child in postmaster.children():
                child.suspend()
                stopped.append(child)
            yield
        finally:
            for process in stopped:
                process.resume()

    @contextmanager
    def pooled(self, location: PostgresLocation, *settings: str) -> Iterator[PostgresLocation]:
        """Run PgBouncer with these lines of configuration, and yield the database's location behind it."""
        require_programs("pgbouncer")
        port, file, name = reserve_port(), self.data.with_name("pgbouncer.ini"), str(location).rpartition("/")[2]
        file.write_text(
            f"[databases]\n{name} = host=127.0.0.1 port={self.port} user=node password={PASSWORD}\n"
            f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\n"
            "auth_type = any\nserver_tls_sslmode = require\n" + "\n".join(settings)
        )

        def is_listening() -> bool:
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", port)) == 0

        with subprocess.Popen(["pgbouncer", *([] if os.geteuid() else ["--user=nobody"]), file]) as process:
            try:
                wait_until(is_listening, "PgBouncer listens")
                yield PostgresLocation(f"postgresql://node@127.0.0.1:{port}/{name}?sslmode=disable", CLUSTER_ID)
            finally:
                process.kill()

    def url(self, database: str, user: str = "node") -> str:
        return f"postgresql://{user}@localhost:{self.port}/{database}?sslrootcert={self.ca}"

    def create_database(self, name: str = "") -> PostgresLocation:
        """Return an empty database. If one has the ``name`` already, it is emptied, which is quicker."""
        name = name or f"test_{next(self._numbers)}"
        location = PostgresLocation(self.url(name), CLUSTER_ID, self.password_file)
        try:
            self.sql(f'CREATE DATABASE "{name}" OWNER node')
        except psycopg.errors.DuplicateDatabase:
            self.sql("DROP SCHEMA IF EXISTS interbank CASCADE", location)
        return location

    def connect(self, location: PostgresLocation | None = None) -> psycopg.Connection[Any]:
        """Connect as the superuser, in autocommit mode, with the tables of the node at ``location`` in reach."""
        url = self.url(str(location).rpartition("/")[2] if location else "postgres", "postgres")
        return psycopg.connect(url, password=PASSWORD, autocommit=True, options="-c search_path=interbank")

    def sql(self, statement: str, location: PostgresLocation | None = None) -> list[tuple[Any, ...]]:
        """Execute a statement as in `connect`, and return its rows."""
        with self.connect(location) as connection:
            cursor = connection.execute(statement)
            return cursor.fetchall() if cursor.description else []

    def configure(self, name: str, value: str) -> None:
        """Change a setting of the running server, and wait until new sessions have it."""
        self.sql(f"ALTER SYSTEM SET {name} = '{value}'")
        self.sql("SELECT pg_reload_conf()")
        wait_until(lambda: self.sql(f"SHOW {name}") == [(value,)], f"the new value of {name}")


@pytest.fixture(scope="session")
def postgres(request: pytest.FixtureRequest) -> Iterator[Postgres]:
    """Run a server that all tests of this process share. A test that stops or reconfigures it must undo that."""
    with scratch_directory(request) as folder, Postgres(folder) as server:
        yield server
