"""A bank's process: its command line, the wiring of its components, start-up and shutdown."""

import asyncio
import sys
import time
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import click

from interbank.names import BANK_NAME_RULE, PeerKind, is_bank_name
from interbank.v1 import audit_pb2_grpc, bank_pb2_grpc, operator_pb2
from nodes.audit.service import BankAuditService
from nodes.bank.batch import load_state
from nodes.bank.consent import TokenVerifier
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
from nodes.common.file_watch import file_versions, paced
from nodes.common.process import (
    FILE,
    NodeOptions,
    exit_with_parent,
    node_options,
    parse_address,
    run_node,
)
from nodes.common.tasks import cancel_all
from nodes.core.ledger import BALANCE_MAX, clearing_account, counterparty_bank
from nodes.replica.node import Node, Term
from nodes.rpc.server import NodeServer
from nodes.security.tls import load_server_tls
from nodes.storage import enable_storage_failpoints
from nodes.storage.interface import BankStore, Database
from nodes.telemetry.audit_log import AuditLog
from nodes.telemetry.logs import log_contradiction, open_event_log

_SERVICES = bank_pb2_grpc.add_BankServiceServicer_to_server, audit_pb2_grpc.add_AuditServiceServicer_to_server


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


def _parse_addresses(text: str) -> str:
    return ",".join(map(parse_address, text.split(",")))


@click.command()
@click.option("--name", type=_parse_name, metavar="NAME", required=True, help=f"Name: {BANK_NAME_RULE}.")
@click.option(
    "--gateway",
    type=_parse_addresses,
    metavar="HOST:PORT,...",
    required=True,
    help="Address of the gateway, or those of its replicas.",
)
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
    options.require_reachable("the gateway", "bank")
    enable_storage_failpoints(options.failpoints)
    failpoint("bank.start.before-parent-watch")
    exit_with_parent(options.lifeline_fd)
    sys.exit(run_node(lambda stop: Bank(options).serve(stop)))


class Bank(Node[BankStore]):
    """The process of a bank."""

    def __init__(self, options: BankOptions) -> None:
        self._options = options
        tls = load_server_tls(options.tls_files, kind=PeerKind.BANK, name=options.name)
        self._loaded_accounts = {file_versions(options.accounts): load_accounts(options.accounts)}
        """Saves parsing an unchanged file again. It can take 100 MB, so the first reload drops it."""
        self._currency, self._customers = "", 0
        log = open_event_log(options.log, options.name)
        self._audit = AuditLog(options.audit, options.retention_days)
        server = NodeServer(options.listen, tls, log, denied=self._audit.deny)
        super().__init__(options.name, options, server, log, _SERVICES)

    async def serve(self, stop: asyncio.Event) -> None:
        """Serve until ``stop`` is set, and close the files."""
        with closing(self._audit):
            await super().serve(stop)

    async def _open(self, database: Database) -> BankStore:
        return await database.open_bank(self._name)

    async def _lead(self, term: Term, store: BankStore, stop: asyncio.Event) -> None:
        """Open the accounts that are new, serve until ``stop`` is set, and then shut down."""
        log, name = self._log, self._name
        verifier = TokenVerifier(self._server.tls.identity.cluster)
        engine = BankEngine(await load_state(name, store), verifier, partial(log_contradiction, log))
        gateway = GatewayClient(self._options.gateway, self._server, engine, log)
        service = BankService(name, engine, gateway)
        running = term.spawn(engine.run())
        term.spawn(self._disk.run(service.set_disk_full))
        await self._provision(engine)
        term.describe = partial(self._describe_ledger, engine, service, gateway)
        term.watch.add(partial(self._reload_accounts, engine), self._options.accounts)
        servicers = service, BankAuditService(engine.query, engine.snapshots)
        async with self._serving(dict(zip(_SERVICES, servicers, strict=True))):
            failpoint("bank.start.listening")
            background = [
                term.spawn(gateway.run(name, self._address, service.is_connected)),
                term.spawn(term.watch.run()),
                term.spawn(self._report_serving(service)),
            ]
            await stop.wait()
            await service.close_streams()
            failpoint("bank.stop.requested")
            log.info("stopping")
            await self._stop_server()
        failpoint("bank.stop.calls-drained")
        await cancel_all(*background)
        engine.stop()
        await running
        failpoint("bank.stop.database-closed")

    async def _report_serving(self, service: BankService) -> None:
        await service.first_connected.wait()
        self._server.set_ready(True)

    def _read_accounts(self) -> OpeningAccounts:
        path = self._options.accounts
        return self._loaded_accounts.get(file_versions(path)) or load_accounts(path)

    async def _provision(self, engine: BankEngine) -> None:
        failpoint("bank.start.before-provisioning")
        accounts, opened = self._read_accounts(), 0
        self._currency = accounts.currency
        self._customers = await engine.query(lambda state: state.store.count_customers())
        # A takeover must not wait for a pass over all accounts. The first reload makes one, and warns of errors.
        if self._customers != len(accounts.opening_minor):
            with suppress(AccountsMismatch):
                opened = sum([count async for count in open_accounts(engine, accounts)])
        self._customers += opened
        self._log.info("started", in_doubt=engine.status.in_doubt, accounts_opened=opened)

    async def _reload_accounts(self, engine: BankEngine) -> None:
        """Reload the accounts file in steps, between which payments continue."""
        accounts, self._loaded_accounts = self._read_accounts(), {}
        async for opened in paced(open_accounts(engine, accounts)):
            if opened:
                self._customers += opened
                self._log.info("accounts_opened", count=opened)
        async for _ in paced(verify_openings(engine, accounts)):
            pass

    def _describe_ledger(
        self,
        engine: BankEngine,
        service: BankService,
        gateway: GatewayClient,
        status: operator_pb2.GetStatusResponse,
    ) -> None:
        """Fill in the fields of ``status`` that are specific to a bank."""
        status.is_ready = service.is_connected()
        if not status.is_ready:
            status.not_ready_reason = gateway.error or "the gateway has not connected yet"
        bank, ledger = status.bank, engine.status
        status.commits = ledger.commits
        bank.in_doubt = ledger.in_doubt
        if ledger.oldest_hold:
            bank.oldest_in_doubt_ms = max(0, time.time_ns() // 1_000_000 - ledger.oldest_hold.at_us // 1000)
        bank.gateway_is_connected = status.is_ready
        bank.customers = self._customers + ledger.opened
        net_due_minor = sum(
            posted_minor
            for name, posted_minor in ledger.own_balances.items()
            if name == clearing_account(counterparty_bank(name), self._currency)
        )
        # A compromised bank can make a single position as large as the limit.
        bank.net_due_minor = max(-BALANCE_MAX, min(net_due_minor, BALANCE_MAX))
        bank.currency = self._currency
