"""Start a bank: ``python -m nodes.bank --help`` lists everything it needs."""

import asyncio
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import ip_address
from pathlib import Path
from typing import Any

import click

from interbank.names import BANK_NAME_RULE, PeerKind, is_bank_name
from interbank.v1 import audit_pb2_grpc, bank_pb2_grpc, operator_pb2, operator_pb2_grpc
from nodes.audit.service import AuditService
from nodes.bank.authorization import TokenVerifier
from nodes.bank.engine import BankEngine
from nodes.bank.gateway_client import GatewayClient
from nodes.bank.provisioning import AccountsDiffer, Opener, parse_part, split_accounts
from nodes.bank.service import BankService
from nodes.common.failpoints import failpoint
from nodes.common.parent_watch import exit_with_parent
from nodes.common.process import FILE, NodeOptions, node_options, parse_address, run_node, run_or_die
from nodes.common.tasks import cancel_all
from nodes.rpc.failed_handshakes import FailedHandshakes
from nodes.rpc.node_service import NodeService
from nodes.rpc.server import NodeServer
from nodes.security.tls import load_server_tls
from nodes.storage.sqlite.bank import BankStore
from nodes.storage.sqlite.failpoint_vfs import enable_storage_failpoints
from nodes.storage.sqlite.swap import guard_database
from nodes.telemetry.audit_log import AuditLog
from nodes.telemetry.logs import EventLog, log_contradiction, open_event_log

_GRACE_S = 2.0


@dataclass(frozen=True, kw_only=True)
class BankOptions(NodeOptions):
    """A bank's command line."""

    name: str
    advertise: str | None
    gateway: str
    accounts: Path


def _parse_name(text: str) -> str:
    if not is_bank_name(text):
        raise ValueError(f"{text!r} cannot be a bank's name: {BANK_NAME_RULE}")
    return text


@click.command()
@click.option("--name", type=_parse_name, metavar="NAME", required=True, help=f"Name: {BANK_NAME_RULE}.")
@click.option(
    "--advertise",
    type=parse_address,
    metavar="HOST:PORT",
    help="Address at which the gateway reaches this bank, if it differs from --listen.",
)
@click.option("--gateway", type=parse_address, metavar="HOST:PORT", required=True, help="Address of the gateway.")
@click.option(
    "--accounts",
    type=FILE,
    required=True,
    help='Accounts to open, in minor units: {"currency": "INR", "accounts": {"alice": 500000}}.'
    " Existing accounts keep their balance.",
)
@node_options
def main(**options: Any) -> None:
    """Run a bank, which keeps a ledger and takes part in the payments that a gateway coordinates.

    The bank registers with the gateway by itself, and serves until SIGTERM.
    """
    flags = BankOptions(**options)
    if flags.advertise is None and _is_every_address(flags.listen):
        raise click.UsageError(
            f"--advertise is needed: at {flags.listen} the gateway would reach itself;"
            " give the host:port at which it reaches this bank"
        )
    enable_storage_failpoints(flags.failpoints)
    failpoint("bank.start.before-parent-watch")
    exit_with_parent(flags.lifeline_fd)
    sys.exit(run_node(lambda told: _serve(flags, told)))


def _is_every_address(address: str) -> bool:
    """Tell whether ``address`` is a wildcard, which listens on every address but names none."""
    try:
        return ip_address(address.rpartition(":")[0].strip("[]")).is_unspecified
    except ValueError:
        return False


async def _serve(flags: BankOptions, told: asyncio.Event) -> None:
    tls = load_server_tls(flags.tls_files, kind=PeerKind.BANK, name=flags.name)
    parts = split_accounts(flags.accounts)
    currency = parse_part(flags.accounts, parts[0]).currency
    log = open_event_log(flags.log, flags.name)
    store = BankStore.open(flags.database, flags.name)
    failpoint("bank.start.before-provisioning")
    opener, opened = Opener(flags.accounts, store), 0
    # Such differences are reported while the bank runs: it can serve without the new accounts.
    with suppress(AccountsDiffer):
        opened = sum(opener.open_new(parts))
    loop = BankEngine(
        flags.name, store, TokenVerifier(tls.identity.cluster), lambda found: log_contradiction(log, found)
    )
    log.info("started", in_doubt=len(loop.ledger.holds), accounts_opened=opened)
    audit = AuditLog(flags.audit)
    server = NodeServer(flags.listen, tls, log, denied=audit.deny)
    link = GatewayClient(flags.gateway, server, loop, log)
    service = BankService(flags.name, loop, store, link.ask_now)
    status = BankStatus(loop, service, link, store, currency)

    def reread_accounts() -> Iterator[None]:
        parts = split_accounts(flags.accounts)
        for opened in opener.open_new(parts):
            if opened:
                status.customers += opened
                log.info("accounts_opened", count=opened)
            yield
        yield from opener.compare(parts)

    server.watch.add(reread_accounts, flags.accounts)
    server.watch.outputs = (audit,)
    guard_database(server.watch, flags.database, store.copy_to)
    server.add(bank_pb2_grpc.add_BankServiceServicer_to_server, service)
    auditing = AuditService(store.chain, loop.snapshots.find, service.read_records, store.resume_checkpoints)
    server.add(audit_pb2_grpc.add_AuditServiceServicer_to_server, auditing)
    node = NodeService(
        name=flags.name, role="bank", instance=flags.instance, describe=status.describe, server=server
    )
    server.add(operator_pb2_grpc.add_NodeServiceServicer_to_server, node)
    await server.start()
    failpoint("bank.start.listening")
    tasks = [
        asyncio.create_task(run_or_die(loop.run())),
        asyncio.create_task(run_or_die(link.run(service, flags.advertise or flags.listen))),
        asyncio.create_task(run_or_die(server.watch.run())),
        asyncio.create_task(run_or_die(FailedHandshakes(log).run())),
        asyncio.create_task(_tell_health(server, service)),
    ]
    await told.wait()
    await service.leave()
    await _stop(server, tasks, log)
    audit.close()
    store.close()
    failpoint("bank.stop.database-closed")


async def _tell_health(server: NodeServer, service: BankService) -> None:
    """Report SERVING once the gateway has connected for the first time."""
    await service.has_met.wait()
    server.set_ready(True)


async def _stop(server: NodeServer, tasks: list["asyncio.Task[None]"], log: EventLog) -> None:
    failpoint("bank.stop.requested")
    log.info("stopping")
    await server.stop(_GRACE_S)
    failpoint("bank.stop.calls-drained")
    await cancel_all(*tasks)
    log.info("stopped")


class BankStatus:
    """Reports a bank's health. ``customers``: the number of customer accounts, to be kept up to date."""

    def __init__(
        self, loop: BankEngine, service: BankService, link: GatewayClient, store: BankStore, currency: str
    ) -> None:
        self._loop = loop
        self._service = service
        self._link = link
        self._store = store
        self._currency = currency
        self.customers = store.count_customers()

    def describe(self, status: operator_pb2.GetStatusResponse) -> None:
        """Fill in readiness and counters."""
        is_connected = self._service.streams > 0
        status.is_ready = is_connected
        status.not_ready_reason = "" if is_connected else self._link.failure or "the gateway has not connected yet"
        status.commits = self._store.commits
        bank = status.bank
        oldest = next(iter(self._loop.ledger.holds.values()), None)
        bank.in_doubt = len(self._loop.ledger.holds)
        bank.oldest_in_doubt_ms = max(0, time.time_ns() // 1_000_000 - oldest.at_us // 1000) if oldest else 0
        bank.gateway_is_connected = is_connected
        bank.customers = self.customers
        bank.net_due_minor = self._store.net_due(self._currency)
        bank.currency = self._currency


if __name__ == "__main__":
    main()
