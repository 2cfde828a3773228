"""The PostgreSQL server that the supervisor runs for a bank with ``ledger: example``, and its accounts.

The server imitates an institution's core banking system, so it shares nothing with the server that holds the
nodes' databases. `orchestrator.config.paths.ExampleLedger` lists its files.
"""

import json
import secrets
import subprocess
from collections.abc import Collection, Iterator, Mapping
from contextlib import nullcontext
from urllib.parse import quote, urlencode

from interbank.names import split_address
from nodes.common.errors import CommandError
from nodes.common.files import atomic_write
from nodes.common.waiting import TIMEOUT_S
from nodes.control.client import wait_for_nodes
from orchestrator.config.paths import ExampleLedger
from orchestrator.config.ports import bind_error, reserve_port
from orchestrator.config.topology import ClusterConfig
from orchestrator.config.users import read_example_balances
from orchestrator.supervisor.lifecycle import postgres
from orchestrator.supervisor.lifecycle.planner import postgres_command
from orchestrator.supervisor.process import module_command

_ROLE = "ledger"
"""The name of the server's only role, which is also the name of its database and of the service for psql."""


def ensure_example_ledgers(config: ClusterConfig) -> Iterator[ExampleLedger]:
    """Prepare each stopped ledger server, and yield the servers that were newly created.

    Raises `CommandError`.
    """
    for bank, ledger in config.example_ledgers.items():
        if is_new := not ledger.data.exists():
            postgres.create_server(ledger.data, ledger.ca)
        if not ledger.password.exists():
            password = secrets.token_hex(24)
            postgres.create_roles(ledger.data, {_ROLE: password})
            atomic_write(ledger.password, password.encode())
        _write_connection(config, ledger)
        if not ledger.linked.exists():  # Later accounts are linked only once the gateway has accepted them.
            _link_accounts(config, bank, read_example_balances(config, bank), is_running=False)
        if is_new:
            yield ledger


def link_new_accounts(config: ClusterConfig, text: str, refused: Collection[str]) -> None:
    """Link and fund the new accounts in the ``text`` of users.json, on the running servers.

    The entries of the ``refused`` users are skipped, because they may describe another person than the gateway's
    user of that name. Raises `CommandError`.
    """
    for bank, ledger in config.example_ledgers.items():
        if ledger.linked.exists():  # Otherwise the next start creates the server.
            balances = read_example_balances(config, bank, text)
            _link_accounts(
                config, bank, {user: balances[user] for user in balances if user not in refused}, is_running=True
            )


def _write_connection(config: ClusterConfig, ledger: ExampleLedger) -> None:
    """Keep the port of the last start if it is still free. The folder may have been moved since."""
    taken = {split_address(address)[1] for address in config.listen_addresses.values()}
    port = ledger.read_port()
    while not port or port in taken or bind_error(f"localhost:{port}"):
        port = reserve_port()
    settings = {"host": "localhost", "port": port, "user": _ROLE, "dbname": _ROLE, "sslmode": "verify-full"}
    settings |= {"sslrootcert": ledger.ca, "password": ledger.password.read_text()}
    options = {"dsn": f"postgresql://?{urlencode(settings, quote_via=quote)}", "currency": config.currency}
    service = "".join(f"{name}={value}\n" for name, value in settings.items())
    atomic_write(ledger.port, str(port).encode())
    atomic_write(ledger.options, json.dumps(options).encode())
    atomic_write(ledger.service_file, f"[{_ROLE}]\n{service}".encode())


def _link_accounts(
    config: ClusterConfig, bank: str, balances_minor: Mapping[str, int], *, is_running: bool
) -> None:
    """Fund each account once, even if the institution has unlinked or deleted it since."""
    ledger = config.example_ledgers[bank]
    linked = set(json.loads(ledger.linked.read_bytes())) if ledger.linked.exists() else set()
    new = {user: minor for user, minor in balances_minor.items() if user not in linked}
    if ledger.linked.exists() and not new:
        return
    if is_running:  # At a start, the gateway can be quicker than this server.
        wait_for_nodes(
            config.folder.control_socket,
            lambda nodes: all(
                node.is_ready or node.state == "FATAL" for node in nodes if node.name == ledger.name
            ),
            timeout_s=TIMEOUT_S,
        )
    order = json.dumps({"dsn": json.loads(ledger.options.read_bytes())["dsn"], "balances_minor": new})
    serve, log = postgres_command(ledger.data, ledger.address), config.folder.logs / f"{ledger.name}.stderr"
    with nullcontext() if is_running else postgres.serving(serve, ledger.data, log):
        command = module_command("orchestrator.lab.examples.institution")
        done = subprocess.run(command, input=order, capture_output=True, text=True, check=False)  # noqa: S603
    if done.returncode:
        raise CommandError(
            f"{ledger.name} cannot link the new accounts of {config.users.name}: {done.stderr.strip()};"
            " run `cluster up` again when the ledger is available"
        )
    atomic_write(ledger.linked, json.dumps(sorted({*linked, *new})).encode())
