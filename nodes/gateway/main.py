"""The gateway's process: its command line, the wiring of its components, start-up and shutdown."""

import asyncio
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import click

from interbank.connection import REQUEST_BYTES_MAX
from interbank.names import PeerKind
from interbank.v1 import audit_pb2_grpc, operator_pb2_grpc, payment_pb2_grpc, registry_pb2_grpc
from nodes.audit.service import GatewayAuditService
from nodes.common.failpoints import failpoint
from nodes.common.file_watch import file_versions
from nodes.common.process import (
    FILE,
    NodeOptions,
    exit_with_parent,
    node_options,
    parse_duration,
    run_node,
    run_or_die,
)
from nodes.common.tasks import cancel_all
from nodes.gateway.api.operator import OperatorService
from nodes.gateway.api.payments import PaymentService
from nodes.gateway.api.registry import RegistryService
from nodes.gateway.audit_log import PaymentAuditLog
from nodes.gateway.auth.sessions import SessionManager
from nodes.gateway.auth.users import load_users, load_users_incrementally
from nodes.gateway.balance_monitor import BalanceMonitor
from nodes.gateway.banks.registry import BankRegistry
from nodes.gateway.batch import begin_epoch
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.status import GatewayStatusReporter
from nodes.gateway.transaction_log import TransactionLog
from nodes.rpc.interceptors.limits import Limits
from nodes.rpc.node_service import NodeService
from nodes.rpc.server import NodeServer
from nodes.security.signing_keys import load_token_keys, retired_keys_path
from nodes.security.tls import load_server_tls
from nodes.security.tokens import TokenIssuer
from nodes.storage import database_at, enable_storage_failpoints
from nodes.telemetry.logs import log_contradiction, open_event_log

_EXEMPT_FROM_LIMITS = frozenset({"/interbank.v1.PaymentService/Logout"})
"""Otherwise a thief who uses up the certificate's quota could keep the victim from ending the stolen session."""
_SHUTDOWN_GRACE_S = 2.5


@dataclass(frozen=True, kw_only=True)
class GatewayOptions(NodeOptions):
    """The gateway's command line."""

    users: Path
    token_key: Path
    transactions: Path
    payment_timeout: float
    banks: Path | None
    max_concurrent_calls: int
    rate_limit: int | None


@click.command()
@click.option("--users", type=FILE, required=True, help="The users who may log in (JSON).")
@click.option("--token-key", type=FILE, required=True, help="Private key that signs tokens (PEM, P-256).")
@click.option("--transactions", type=FILE, required=True, help="Transaction log: one JSON line per payment.")
@click.option(
    "--payment-timeout",
    type=parse_duration,
    metavar="DURATION",
    default="2s",
    show_default=True,
    help="How long banks may take to vote.",
)
@click.option(
    "--banks",
    type=FILE,
    help="All banks and their addresses (JSON). Other banks are rejected, and forgotten unless they have taken"
    " part in a payment.",
)
@click.option(
    "--max-concurrent-calls",
    type=click.IntRange(min=1),
    default=Limits().max_concurrent_calls,
    show_default=True,
    help="Calls and streams that each client may have in flight.",
)
@click.option(
    "--rate-limit",
    type=click.IntRange(min=1),
    help="Requests per second for each client; each payment of a batch counts. Unlimited by default.",
)
@node_options
def main(**values: Any) -> None:
    """Run the gateway, which accepts payments from clients and coordinates them between banks.

    Banks register by themselves. On SIGTERM the gateway finishes the payments in flight and exits.
    """
    options = GatewayOptions(**values)
    enable_storage_failpoints(options.failpoints)
    failpoint("gateway.start.before-parent-watch")
    exit_with_parent(options.lifeline_fd)
    sys.exit(run_node(lambda stop: Gateway(options).serve(stop)))


class Gateway:
    """The components of a gateway."""

    def __init__(self, options: GatewayOptions) -> None:
        self._options = options

    async def _open(self) -> None:
        """Open the files, begin a new epoch, and create the components."""
        options = self._options
        tls = load_server_tls(options.tls_files, kind=PeerKind.GATEWAY)
        users_version, users = file_versions(options.users), load_users(options.users)
        self._issuer = TokenIssuer(load_token_keys(options.token_key), tls.identity.cluster)
        self._log = log = open_event_log(options.log, "gateway")
        store = await database_at(options.location).open_gateway()
        failpoint("gateway.start.before-new-epoch")
        state = await begin_epoch(store, timeout_ms=int(options.payment_timeout * 1000))
        failpoint("gateway.start.after-new-epoch")
        self._transaction_log = TransactionLog(options.transactions)
        await self._transaction_log.open(store)
        self._audit = audit = PaymentAuditLog(options.audit)
        failpoint("gateway.start.after-log-catch-up")

        self._engine = engine = PaymentEngine(
            state,
            await store.counters(),
            record=self._transaction_log.append,
            report=partial(log_contradiction, log),
        )
        self._sessions = sessions = SessionManager(
            users,
            self._issuer,
            lambda changes: engine.query(lambda state: state.store.commit_sessions(changes)),
            (await store.sessions(), await store.password_overrides()),
        )
        self._server = NodeServer(
            options.listen,
            tls,
            log,
            authenticate=sessions.authenticate,
            denied=audit.deny,
            limits=Limits(options.max_concurrent_calls, options.rate_limit, _EXEMPT_FROM_LIMITS),
            max_message_bytes=REQUEST_BYTES_MAX,
        )
        self._banks = BankRegistry(engine, self._server, log, self._issuer.public_keys)
        self._server.on_renewal = self._banks.renew
        self._payments = PaymentService(sessions, engine, audit)
        self._balance_monitor = BalanceMonitor(engine.snapshots, log)
        self._status = GatewayStatusReporter(engine, self._balance_monitor, self._issuer, self._transaction_log)
        self._add_services()

        watch = self._server.watch
        watch.add(self._reload_users, options.users, loaded=users_version)
        watch.add(self._reload_token_keys, options.token_key, retired_keys_path(options.token_key))
        store.guard(watch)

    async def serve(self, stop: asyncio.Event) -> None:
        """Serve until ``stop`` is set. Then drain the clients' calls, and after them the banks' streams."""
        await self._open()
        coordinator = self._engine.coordinator
        self._log.info("started", epoch=coordinator.epoch, decisions=coordinator.last_sequence)
        engine = asyncio.create_task(run_or_die(self._engine.run()))
        background = self._server.watch, self._balance_monitor
        tasks = [asyncio.create_task(run_or_die(component.run())) for component in background]
        await self._banks.start(self._options.banks)
        await self._server.start()
        failpoint("gateway.start.listening")
        await self._banks.wait_for_first_attempts()
        failpoint("gateway.start.banks-connected")
        self._status.is_ready = True
        self._server.set_ready(True)

        await stop.wait()
        failpoint("gateway.stop.requested")
        self._log.info("stopping", in_flight=self._engine.in_flight)
        await asyncio.gather(self._server.stop(_SHUTDOWN_GRACE_S), self._payments.drain_streams())
        failpoint("gateway.stop.calls-drained")
        await self._banks.close()
        failpoint("gateway.stop.streams-closed")
        await cancel_all(*tasks)
        self._engine.stop()
        await engine
        for resource in (self._sessions, self._transaction_log, self._audit):
            resource.close()
        failpoint("gateway.stop.database-closed")
        self._log.info("stopped")

    def _add_services(self) -> None:
        server = self._server
        registry = RegistryService(self._engine, self._audit, self._banks)
        operator = OperatorService(self._engine, self._audit)
        audit = GatewayAuditService(self._engine.query, self._audit)
        node = NodeService(
            name="gateway",
            role="gateway",
            instance=self._options.instance,
            describe=self._status.describe,
            server=server,
        )
        server.add(payment_pb2_grpc.add_PaymentServiceServicer_to_server, self._payments)
        server.add(registry_pb2_grpc.add_RegistryServiceServicer_to_server, registry)
        server.add(operator_pb2_grpc.add_OperatorServiceServicer_to_server, operator)
        server.add(audit_pb2_grpc.add_AuditServiceServicer_to_server, audit)
        server.add(operator_pb2_grpc.add_NodeServiceServicer_to_server, node)

    def _reload_users(self) -> Iterator[None]:
        """Reload the users file in steps, between which payments continue."""
        users = yield from load_users_incrementally(self._options.users)
        yield
        self._sessions.use_users(users)
        self._log.info("users_reloaded", file=str(self._options.users))

    def _reload_token_keys(self) -> None:
        self._issuer.use_keys(load_token_keys(self._options.token_key))
        self._log.info("token_key_reloaded", key_id=self._issuer.key_id)
