"""A bank's process: its command line, the wiring of its components, start-up and shutdown."""

import asyncio
import sys
import time
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from typing import Any

import click

from interbank.names import BANK_NAME_RULE, PeerKind, is_bank_name
from interbank.tls import Tls
from interbank.v1 import audit_pb2_grpc, bank_pb2_grpc, operator_pb2, operator_pb2_grpc
from nodes.audit.service import BankAuditService
from nodes.bank.authorization import TokenVerifier
from nodes.bank.batch import BankState, load_state
from nodes.bank.engine import BankEngine
from nodes.bank.gateway_client import GatewayClient
from nodes.bank.provisioning import (
    AccountsMismatch,
    OpeningAccounts,
    load_accounts,
    open_accounts,
    verify_openings,
)
from nodes.bank.service import BankService
from nodes.common.failpoints import failpoint
from nodes.common.file_watch import FileVersions, file_versions, paced
from nodes.common.process import (
    FILE,
    NodeOptions,
    exit_with_parent,
    node_options,
    parse_address,
    run_node,
    run_or_die,
)
from nodes.common.tasks import cancel_all
from nodes.core.ledger import BALANCE_MAX, clearing_account, counterparty_bank
from nodes.rpc.node_service import NodeService
from nodes.rpc.server import NodeServer
from nodes.security.tls import load_server_tls
from nodes.storage import database_at, enable_storage_failpoints
from nodes.telemetry.audit_log import AuditLog
from nodes.telemetry.logs import log_contradiction, open_event_log

_SHUTDOWN_GRACE_S = 2.0


@dataclass(frozen=True, kw_only=True)
class BankOptions(NodeOptions):
    """A bank's command line."""

    name: str
    gateway: str
    accounts: Path


def _parse_name(text: str) -> str:
    if not is_bank_name(text):
        raise ValueError(f"{text!r} is not a valid bank name: {BANK_NAME_RULE}")
    return text


@click.command()
@click.option("--name", type=_parse_name, metavar="NAME", required=True, help=f"Name: {BANK_NAME_RULE}.")
@click.option("--gateway", type=parse_address, metavar="HOST:PORT", required=True, help="Address of the gateway.")
@click.option(
    "--accounts",
    type=FILE,
    required=True,
    help='Accounts to open, in minor units: {"currency": "INR", "accounts": {"alice": 500000}}.'
    " Existing accounts keep their balance.",
)
@node_options
def main(**values: Any) -> None:
    """Run a bank, which keeps a ledger and takes part in the payments that a gateway coordinates.

    The bank registers with the gateway by itself, and serves until SIGTERM.
    """
    options = BankOptions(**values)
    if options.advertise is None and _is_wildcard(options.listen):
        raise click.UsageError(
            f"--advertise is required, because the gateway cannot connect to {options.listen};"
            " give the host:port at which it reaches this bank"
        )
    enable_storage_failpoints(options.failpoints)
    failpoint("bank.start.before-parent-watch")
    exit_with_parent(options.lifeline_fd)
    sys.exit(run_node(partial(_serve, options)))


def _is_wildcard(address: str) -> bool:
    try:
        return ip_address(address.rpartition(":")[0].strip("[]")).is_unspecified
    except ValueError:
        return False


async def _serve(options: BankOptions, stop: asyncio.Event) -> None:
    tls = load_server_tls(options.tls_files, kind=PeerKind.BANK, name=options.name)
    version, accounts = file_versions(options.accounts), load_accounts(options.accounts)
    store = await database_at(options.location).open_bank(options.name)
    bank = Bank(options, tls, await load_state(options.name, store), {version: accounts})
    del accounts  # They can take 100 MB, and the first reload drops them.
    await bank.serve(stop)


class Bank:
    """The components of a bank. ``loaded`` saves the first reload from parsing an unchanged accounts file."""

    def __init__(
        self, options: BankOptions, tls: Tls, state: BankState, loaded: dict[FileVersions, OpeningAccounts]
    ) -> None:
        self._options = options
        self._loaded_accounts = loaded
        [self._currency] = [accounts.currency for accounts in loaded.values()]
        self._customers = 0
        self._log = log = open_event_log(options.log, options.name)
        self._engine = engine = BankEngine(
            state, TokenVerifier(tls.identity.cluster), partial(log_contradiction, log)
        )
        self._audit = audit = AuditLog(options.audit)
        self._server = NodeServer(options.listen, tls, log, denied=audit.deny)
        self._gateway = GatewayClient(options.gateway, self._server, engine, log)
        self._service = BankService(options.name, engine, self._gateway)
        self._add_services()
        self._server.watch.add(self._reload_accounts, options.accounts)
        state.store.guard(self._server.watch)

    async def serve(self, stop: asyncio.Event) -> None:
        """Open the accounts that are new, serve until ``stop`` is set, and then shut down."""
        engine = asyncio.create_task(run_or_die(self._engine.run()))
        await self._provision()
        await self._server.start()
        failpoint("bank.start.listening")
        address = self._options.advertise or self._options.listen
        background = (
            self._gateway.run(self._options.name, address, self._service.is_connected),
            self._server.watch.run(),
            self._report_serving(),
        )
        tasks = [asyncio.create_task(run_or_die(coroutine)) for coroutine in background]

        await stop.wait()
        await self._service.close_streams()
        failpoint("bank.stop.requested")
        self._log.info("stopping")
        await self._server.stop(_SHUTDOWN_GRACE_S)
        failpoint("bank.stop.calls-drained")
        await cancel_all(*tasks)
        self._engine.stop()
        await engine
        self._audit.close()
        failpoint("bank.stop.database-closed")
        self._log.info("stopped")

    def _add_services(self) -> None:
        server, service = self._server, self._service
        audit = BankAuditService(self._engine.query, self._engine.snapshots)
        node = NodeService(
            name=self._options.name,
            role="bank",
            instance=self._options.instance,
            describe=self._describe,
            server=server,
        )
        server.add(bank_pb2_grpc.add_BankServiceServicer_to_server, service)
        server.add(audit_pb2_grpc.add_AuditServiceServicer_to_server, audit)
        server.add(operator_pb2_grpc.add_NodeServiceServicer_to_server, node)

    async def _report_serving(self) -> None:
        await self._service.first_connected.wait()
        self._server.set_ready(True)

    async def _provision(self) -> None:
        failpoint("bank.start.before-provisioning")
        [accounts], opened = self._loaded_accounts.values(), 0
        # The bank can serve without the new accounts. The first reload reports the mismatch as a warning.
        with suppress(AccountsMismatch):
            opened = sum([count async for count in open_accounts(self._engine, accounts)])
        self._customers = await self._engine.query(lambda state: state.store.count_customers())
        self._log.info("started", in_doubt=self._engine.status.in_doubt, accounts_opened=opened)

    async def _reload_accounts(self) -> None:
        """Reload the accounts file in steps, between which payments continue."""
        path = self._options.accounts
        loaded, self._loaded_accounts = self._loaded_accounts, {}
        accounts = loaded.get(file_versions(path)) or load_accounts(path)
        async for opened in paced(open_accounts(self._engine, accounts)):
            if opened:
                self._customers += opened
                self._log.info("accounts_opened", count=opened)
        async for _ in paced(verify_openings(self._engine, accounts)):
            pass

    def _describe(self, status: operator_pb2.GetStatusResponse) -> None:
        """Fill in the fields of ``status`` that are specific to a bank."""
        status.is_ready = self._service.is_connected()
        if not status.is_ready:
            status.not_ready_reason = self._gateway.error or "the gateway has not connected yet"
        bank, ledger = status.bank, self._engine.status
        status.commits = ledger.commits
        bank.in_doubt = ledger.in_doubt
        if ledger.oldest_hold:
            bank.oldest_in_doubt_ms = max(0, time.time_ns() // 1_000_000 - ledger.oldest_hold.at_us // 1000)
        bank.gateway_is_connected = status.is_ready
        bank.customers = self._customers
        net_due_minor = sum(
            posted_minor
            for name, posted_minor in ledger.own_balances.items()
            if name == clearing_account(counterparty_bank(name), self._currency)
        )
        # A compromised bank can make a single position as large as the limit.
        bank.net_due_minor = max(-BALANCE_MAX, min(net_due_minor, BALANCE_MAX))
        bank.currency = self._currency
