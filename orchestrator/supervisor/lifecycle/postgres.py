"""The PostgreSQL server that the supervisor runs for the ``postgres`` section of cluster.yaml.

This module creates the server's files in state/postgres, and runs the server temporarily for commands on a stopped
cluster. Each node has its own role, password and database, and cannot connect to any other database. The superuser
cannot log in at all, so roles are created in single-user mode while the server is stopped. The server's
certificate has its own CA, which `certs rotate --ca` does not replace.

The server of an example ledger is created and run in the same way.
"""

import os
import pwd
import secrets
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography.x509 import ExtendedKeyUsage
from cryptography.x509.oid import ExtendedKeyUsageOID

from nodes.common.errors import CommandError
from nodes.common.files import atomic_write
from nodes.common.platform import fsync_directory
from nodes.common.waiting import backoff_s
from nodes.control.client import is_responding
from nodes.core.process_names import POSTGRES
from nodes.security.private_keys import key_pem
from nodes.storage.provisioning import provisioning_script
from orchestrator.config.topology import ClusterConfig, role_name
from orchestrator.pki import x509
from orchestrator.supervisor.lifecycle.planner import postgres_command
from orchestrator.supervisor.postmaster import find_programs, read_state
from orchestrator.supervisor.process import module_command, open_output

_CERTIFICATE_LIFETIME = timedelta(days=100 * 365)
"""The lifetime is long because the certificate is never renewed. Its key never leaves the data directory."""


def ensure_databases(config: ClusterConfig) -> bool:
    """Create the stopped server's data directory and a database for each node, if they are missing.

    Returns whether the data directory is new. Does nothing if cluster.yaml has no ``postgres`` section. Raises
    `CommandError`.
    """
    folder = config.folder
    if config.postgres is None:
        return False
    find_programs()
    if is_new := not folder.postgres_data.exists():
        create_server(folder.postgres_data, folder.postgres_ca)
    # Every node gets one, so that `recover` can move it there.
    missing = [node for node in config.stores if not folder.postgres_password(node).exists()]
    if passwords := {node: secrets.token_hex(24) for node in missing}:
        create_roles(folder.postgres_data, {role_name(node): password for node, password in passwords.items()})
    for node, password in passwords.items():
        atomic_write(folder.postgres_password(node), password.encode())
    return is_new


@contextmanager
def running(config: ClusterConfig) -> Iterator[None]:
    """Run the server during the ``with`` block, for a command on a stopped cluster. Raises `CommandError`.

    Does nothing if cluster.yaml has no ``postgres`` section, or if the supervisor or an enclosing call already
    runs the server.
    """
    folder = config.folder
    if config.postgres is None or is_responding(folder.control_socket) or read_state(folder.postgres_data)[0]:
        yield
        return
    ensure_databases(config)
    command = postgres_command(folder.postgres_data, config.postgres.address)
    with serving(command, folder.postgres_data, folder.logs / f"{POSTGRES}.stderr"):
        yield


@contextmanager
def serving(command: list[str], data: Path, log: Path) -> Iterator[None]:
    """Run the `postgres_command` of the stopped server in ``data`` during the block. Raises `CommandError`."""
    with open_output(log) as output:
        server = subprocess.Popen(  # noqa: S603 - a module of this program
            command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, process_group=0
        )
    try:
        started_s = time.monotonic()
        while read_state(data) != (server.pid, "ready"):
            if server.poll() is not None:
                raise CommandError(f"PostgreSQL could not be started: {_explain(log.read_text(errors='replace'))}")
            time.sleep(backoff_s(started_s))
        yield
    finally:
        server.send_signal(signal.SIGINT)  # a fast shutdown, which does not wait for clients
        server.wait()


def create_roles(data: Path, passwords: Mapping[str, str]) -> None:
    """Create each role on the stopped server, with its password and a database of the same name.

    Raises `CommandError`.
    """
    _run(data, "sql", provisioning_script(passwords))


def create_server(target: Path, ca_file: Path) -> None:
    """Empty the parent directory of ``target``, and create a data directory at ``target``.

    The data directory is built under another name and then renamed, so that an interruption cannot leave it
    incomplete. Raises `CommandError`.
    """
    data, root = target.with_suffix(".new"), target.parent
    shutil.rmtree(root, ignore_errors=True)
    for directory in (root.parent, root, data):
        directory.mkdir(mode=0o700, exist_ok=True)
    owner = _server_user()
    os.chown(data, *owner)
    _run(data, "init")
    validity = x509.Validity(datetime.now(UTC) - timedelta(days=1), datetime.now(UTC) + _CERTIFICATE_LIFETIME)
    ca = x509.create_ca(x509.distinguished_name("PostgreSQL CA"), validity)
    names, usage = x509.alternative_names([], ["localhost"]), ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH])
    server = x509.create_leaf(ca, x509.distinguished_name("localhost"), validity, names, usage)
    files = {
        "server.crt": x509.certificate_pem(server.certificate),
        "server.key": key_pem(server.key),
        "pg_hba.conf": b"hostssl sameuser all samehost scram-sha-256\n",
    }
    for name, content in files.items():
        atomic_write(data / name, content)
        os.lchown(data / name, *owner)
    atomic_write(ca_file, x509.certificate_pem(ca.certificate))
    data.rename(target)
    for directory in (root, root.parent):
        fsync_directory(directory)


def _server_user() -> tuple[int, int]:
    """Return the uid and gid that the server runs with; -1 for this process's own."""
    if os.geteuid() != 0:
        return -1, -1
    for name in ("postgres", "nobody"):
        with suppress(KeyError):
            return pwd.getpwnam(name)[2:4]
    raise CommandError("PostgreSQL does not run as root: create a user for it with `useradd --system postgres`")


def _run(data: Path, task: str, script: str = "") -> None:
    command = module_command("orchestrator.supervisor.postmaster", data=data, do=task)
    done = subprocess.run(command, input=script, capture_output=True, text=True, check=False)  # noqa: S603
    if done.returncode:
        raise CommandError(f"PostgreSQL could not be set up in {data.parent}: {_explain(done.stderr)}")


def _explain(output: str) -> str:
    """Return the last error in the output of one of PostgreSQL's programs."""
    lines = output.splitlines() or ["it printed nothing"]
    return next((line for line in reversed(lines) if "FATAL" in line or "error:" in line), lines[-1])
