"""PostgreSQL servers for the benchmark alone: started in a scratch folder, and stopped at the end."""

import asyncio
import os
import shutil
import signal
import ssl
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Self

import asyncpg

from nodes.common.waiting import Deadline
from orchestrator.config.paths import ClusterFolder
from orchestrator.config.ports import reserve_port
from orchestrator.supervisor.postmaster import find_programs

_USER = "postgres"

SETTINGS = {
    "fsync": "on",
    "synchronous_commit": "on",
    "full_page_writes": "on",
    "max_prepared_transactions": "512",
    "max_connections": "300",
    "shared_buffers": "1GB",
    "wal_buffers": "64MB",
    "max_wal_size": "8GB",
    "checkpoint_timeout": "15min",
    "wal_level": "minimal",
    "max_wal_senders": "0",
    "jit": "off",
    "plan_cache_mode": "force_generic_plan",
    "ssl": "on",
    "listen_addresses": "localhost",
}
"""Settings that differ from PostgreSQL's defaults, or must not: as durable as ours, and tuned for speed."""


@dataclass(frozen=True, slots=True)
class Server:
    """One database of a running server."""

    port: int
    pid: int
    certificates: ClusterFolder
    socket_folder: str
    database: str = _USER

    @property
    def connection_string(self) -> str:
        """The settings with which libpq connects as `connect` does."""
        files = self.certificates
        return (
            f"host=localhost port={self.port} user={_USER} dbname={self.database} sslmode=verify-full"
            f" sslrootcert='{files.ca_certificate}' sslcert='{files.certificate('shell')}'"
            f" sslkey='{files.key('shell')}'"
        )

    @property
    def local_url(self) -> str:
        """The database's URL on the server's Unix socket, without TLS."""
        return f"postgresql://{_USER}@localhost:{self.port}/{self.database}?host={self.socket_folder}"

    async def create_database(self, name: str) -> Self:
        """Return a new database on the same server."""
        connection = await self.connect()
        await connection.execute(f"CREATE DATABASE {name}")
        await connection.close()
        return replace(self, database=name)

    async def connect(self) -> asyncpg.Connection:
        """Open a connection over TLS, with certificates on both sides. Waits for a server that is starting."""
        tls = ssl.create_default_context(cafile=self.certificates.ca_certificate)
        tls.load_cert_chain(self.certificates.certificate("shell"), self.certificates.key("shell"))
        deadline = Deadline()
        while True:
            try:
                return await asyncpg.connect(
                    host="localhost", port=self.port, user=_USER, database=self.database, ssl=tls
                )
            except OSError, asyncpg.PostgresError:
                if deadline.has_expired():
                    raise
                await asyncio.sleep(deadline.pause_s)


def read_version() -> str:
    """Return the version of PostgreSQL, such as ``15.18``. Raises `CommandError`."""
    return subprocess.check_output([find_programs() / "postgres", "--version"], text=True).split()[2]


@contextmanager
def run_server(parent: Path, certificates: ClusterFolder) -> Iterator[Server]:
    """Run an empty server with a cluster's certificates, in a new folder below ``parent`` that is then removed."""
    port = reserve_port()
    with (
        tempfile.TemporaryDirectory(prefix="bench-postgres-", dir=parent) as root,
        _start(find_programs(), Path(root), port, certificates) as process,
    ):
        try:
            yield Server(port, process.pid, certificates, root)
        finally:
            process.send_signal(signal.SIGQUIT)  # an immediate shutdown, without a checkpoint


def _start(programs: Path, root: Path, port: int, certificates: ClusterFolder) -> subprocess.Popen[bytes]:
    data = root / "data"
    for source, target in (
        (certificates.ca_certificate, "ca.crt"),
        (certificates.certificate("gateway"), "server.crt"),
        (certificates.key("gateway"), "server.key"),
    ):
        shutil.copy(source, root / target)
    _chown_to_server(root)
    initdb = [str(programs / "initdb"), "-D", str(data), "-U", _USER, "--auth=reject", "-E", "UTF8", "--no-locale"]
    user = _user()
    subprocess.run(initdb, check=True, stdout=subprocess.DEVNULL, user=user, group=user)
    settings = {**SETTINGS, "port": str(port), "unix_socket_directories": str(root)}
    for key, file in (("ssl_ca_file", "ca.crt"), ("ssl_cert_file", "server.crt"), ("ssl_key_file", "server.key")):
        settings[key] = str(root / file)
    with (data / "postgresql.conf").open("a") as config:
        config.writelines(f"{key} = '{value}'\n" for key, value in settings.items())
    # Admit anybody with a certificate of the authority. The socket is in a folder that only its owner can enter.
    (data / "pg_hba.conf").write_text(
        "hostssl all all localhost trust clientcert=verify-ca\nlocal all all trust\n"
    )
    with (root / "output").open("wb") as output:
        return subprocess.Popen(
            [str(programs / "postgres"), "-D", str(data)],
            stderr=output,
            user=user,
            group=user,
            start_new_session=True,
        )


def _user() -> str | None:
    """Return the user that runs the servers, None for the current one. PostgreSQL refuses to run as root."""
    return _USER if os.geteuid() == 0 else None


def _chown_to_server(root: Path) -> None:
    if os.geteuid() == 0:
        for path in (root, *root.iterdir()):
            shutil.chown(path, _USER, _USER)
