"""Start the gateway: ``python -m nodes.gateway --help`` lists everything it needs."""

import asyncio
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from contextvars import Context
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click
import grpc

from interbank.names import Identity, PeerKind
from interbank.tls import Tls, dial, expected_server_name
from interbank.v1 import audit_pb2_grpc, operator_pb2, operator_pb2_grpc, payment_pb2_grpc, registry_pb2_grpc
from nodes.audit.service import AuditService
from nodes.common.failpoints import failpoint
from nodes.common.file_watch import FileVersions, FileWatch, file_versions
from nodes.common.parent_watch import exit_with_parent
from nodes.common.process import FILE, NodeOptions, node_options, parse_duration, run_node, run_or_die
from nodes.common.tasks import cancel_all
from nodes.core.coordinator import Coordinator
from nodes.gateway.api.operator import OperatorService
from nodes.gateway.api.payments import PaymentService
from nodes.gateway.api.registry import RegistryService
from nodes.gateway.audit_log import PaymentAudit
from nodes.gateway.auth.sessions import SessionManager
from nodes.gateway.auth.users import AccountHolders, Users, load_users, load_users_incrementally
from nodes.gateway.balance_monitor import BalanceMonitor
from nodes.gateway.banks.connection import BankConnection
from nodes.gateway.banks.registry import load_bank_list
from nodes.gateway.engine import PaymentEngine
from nodes.gateway.transaction_log import TransactionLog
from nodes.rpc.client_calls import log_calls
from nodes.rpc.failed_handshakes import FailedHandshakes
from nodes.rpc.node_service import NodeService
from nodes.rpc.server import NodeServer
from nodes.security.signing_keys import load_token_keys, retired_keys_path
from nodes.security.tls import load_server_tls
from nodes.security.tokens import TokenIssuer
from nodes.storage.sqlite.failpoint_vfs import enable_storage_failpoints
from nodes.storage.sqlite.gateway import GatewayStore
from nodes.storage.sqlite.swap import guard_database
from nodes.telemetry.logs import EventLog, log_contradiction, open_event_log

_GRACE_S = 2.5
_LAST_DECISIONS_WITHIN_S = 0.5
_SETTLE_WITHIN_S = 2.0
_REVOKED_WITHIN_S = 0.4
"""How long a bank whose certificate was revoked has to show the next one before its link is cut."""


@dataclass(frozen=True, kw_only=True)
class GatewayOptions(NodeOptions):
    """The gateway's command line."""

    users: Path
    token_key: Path
    transactions: Path
    payment_timeout: float
    banks: Path | None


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
@node_options
def main(**options: Any) -> None:
    """Run the gateway, which accepts payments from clients and coordinates them between banks.

    Banks register by themselves. On SIGTERM the gateway finishes the payments in flight and exits.
    """
    flags = GatewayOptions(**options)
    enable_storage_failpoints(flags.failpoints)
    failpoint("gateway.start.before-parent-watch")
    exit_with_parent(flags.lifeline_fd)
    sys.exit(run_node(lambda told: _serve(flags, told)))


async def _serve(flags: GatewayOptions, told: asyncio.Event) -> None:
    tls = load_server_tls(flags.tls_files, kind=PeerKind.GATEWAY)
    users_read, users = file_versions(flags.users), load_users(flags.users)
    issuer = TokenIssuer(load_token_keys(flags.token_key), tls.identity.cluster)
    log = open_event_log(flags.log, "gateway")
    store = GatewayStore.open(flags.database)
    failpoint("gateway.start.before-new-epoch")
    epoch = store.begin_epoch()
    failpoint("gateway.start.after-new-epoch")
    transactions = TransactionLog(flags.transactions, store)
    audit = PaymentAudit(flags.audit)
    failpoint("gateway.start.after-log-catch-up")
    coordinator = Coordinator(
        epoch=epoch, last_sequence=store.last_sequence(), timeout_ms=int(flags.payment_timeout * 1000)
    )
    loop = PaymentEngine(
        coordinator,
        store,
        record=transactions.append,
        report=lambda found: log_contradiction(log, found),
    )
    logins = SessionManager(users, issuer, store.sessions)
    server = NodeServer(flags.listen, tls, log, authenticate=logins.authenticate, denied=audit.deny)
    banks = Banks(loop, server, log, issuer)
    server.on_renewal = banks.renew
    payments = PaymentService(logins, loop, store, audit)
    server.add(payment_pb2_grpc.add_PaymentServiceServicer_to_server, payments)
    registry = RegistryService(loop, store, audit, banks.dial)
    server.add(registry_pb2_grpc.add_RegistryServiceServicer_to_server, registry)
    _offer_to_operators(server, loop, store, audit)
    money = BalanceMonitor(loop.snapshots, log)
    status = Status(loop, store, money, issuer, AccountHolders(flags.users))
    status.holders.use_users(users)
    _watch_files(flags, server.watch, (logins.use_users, status.holders.use_users), users_read, issuer, log)
    server.watch.outputs = audit, transactions
    guard_database(server.watch, flags.database, store.copy_to)
    node = NodeService(
        name="gateway", role="gateway", instance=flags.instance, describe=status.describe, server=server
    )
    server.add(operator_pb2_grpc.add_NodeServiceServicer_to_server, node)
    log.info("started", epoch=epoch, decisions=coordinator.last_sequence)
    tasks = [
        asyncio.create_task(run_or_die(part.run())) for part in (loop, server.watch, money, FailedHandshakes(log))
    ]
    for name, address in _expect_banks(flags.banks, loop, store, server.watch, log).items():
        banks.dial(name, address)
    await server.start()
    failpoint("gateway.start.listening")
    await banks.settle()
    failpoint("gateway.start.banks-connected")
    status.is_ready = True
    server.set_ready(True)
    await told.wait()
    failpoint("gateway.stop.requested")
    log.info("stopping", in_flight=len(coordinator.in_flight))
    await _stop(server, payments, banks, tasks)
    for used in (logins, transactions, audit, store):
        used.close()
    failpoint("gateway.stop.database-closed")
    log.info("stopped")


def _offer_to_operators(server: NodeServer, loop: PaymentEngine, store: GatewayStore, audit: PaymentAudit) -> None:
    operator = OperatorService(loop, store, audit)
    server.add(operator_pb2_grpc.add_OperatorServiceServicer_to_server, operator)
    auditing = AuditService(store.chain, operator.standing, operator.read_records, store.resume_checkpoints)
    server.add(audit_pb2_grpc.add_AuditServiceServicer_to_server, auditing)


def _expect_banks(
    path: Path | None, loop: PaymentEngine, store: GatewayStore, watch: FileWatch, log: EventLog
) -> dict[str, str]:
    """Admit only the banks on the list, if there is one, including later additions; forget those that have left.

    Return the addresses of banks that may be dialled before they register. A bank that is remembered at another
    address than the list's must register first: in a copied cluster, the remembered address belongs to the
    original cluster's bank, which would then deal with both gateways.
    """
    if path is None:
        return store.banks()
    banks = load_bank_list(path)
    loop.allow_banks(banks)
    watch.add(lambda: loop.allow_banks(load_bank_list(path)), path)
    for name in store.forget_banks(banks):
        log.info("bank_forgotten", bank=name)
    return {name: address for name, address in store.banks().items() if banks.get(name, address) == address}


def _watch_files(
    flags: GatewayOptions,
    watch: FileWatch,
    use_users: Sequence[Callable[[Users], None]],
    users_read: FileVersions,
    issuer: TokenIssuer,
    log: EventLog,
) -> None:
    """Reload users and token keys when their files change; an unusable file changes nothing."""

    def reread_users() -> Iterator[None]:
        users = yield from load_users_incrementally(flags.users)
        for use in use_users:
            yield
            use(users)
        log.info("users_taken", file=str(flags.users))

    def reread_token_keys() -> None:
        issuer.use_keys(load_token_keys(flags.token_key))
        log.info("token_key_taken", key_id=issuer.key_id)

    watch.add(reread_users, flags.users, loaded=users_read)
    watch.add(reread_token_keys, flags.token_key, retired_keys_path(flags.token_key))


async def _stop(
    server: NodeServer, payments: PaymentService, banks: "Banks", tasks: list["asyncio.Task[None]"]
) -> None:
    """Stop in this order: calls from outside, links to banks, the gateway's own tasks."""
    await asyncio.gather(server.stop(_GRACE_S), payments.streams.end())
    failpoint("gateway.stop.calls-drained")
    await banks.leave()
    failpoint("gateway.stop.streams-closed")
    for task in tasks:
        task.cancel()


class Banks:
    """The links to all banks, each kept open by a task of its own."""

    def __init__(self, loop: PaymentEngine, server: NodeServer, log: EventLog, issuer: TokenIssuer) -> None:
        self._issuer = issuer
        self._loop = loop
        self._server = server
        self._log = log
        self._tasks: list[asyncio.Task[None]] = []

    def dial(self, name: str, address: str) -> None:
        """Reach a bank, known or new, at ``address`` from now on."""
        link = self._loop.connections.get(name)
        if link is None:
            keys = self._issuer.public_keys
            link = BankConnection(name, self._open_channel, self._loop, self._log, token_keys=keys)
            self._loop.add_bank(link)
            # In a context of its own, so that the link does not inherit this call's request id.
            self._tasks.append(asyncio.create_task(run_or_die(link.run()), context=Context()))
        link.dial(address)

    def renew(self, before: Tls, tls: Tls) -> None:
        """Replace all links, using the current certificate; links to a revoked one are cut after a moment."""
        for link in self._loop.connections.values():
            bank = Identity(tls.identity.cluster, PeerKind.BANK, link.name)
            is_revoked = expected_server_name(bank, tls.revoked) != expected_server_name(bank, before.revoked)
            link.renew(within_s=_REVOKED_WITHIN_S if is_revoked else None)

    async def settle(self) -> None:
        """Return once each known bank has been reached, or has proved unreachable for now."""
        with suppress(TimeoutError):
            async with asyncio.timeout(_SETTLE_WITHIN_S):
                for link in [*self._loop.connections.values()]:
                    await link.is_tried.wait()

    async def leave(self) -> None:
        """Close all links, once the banks have carried out the decisions made so far."""
        with suppress(TimeoutError):
            async with asyncio.timeout(_LAST_DECISIONS_WITHIN_S):
                await asyncio.gather(*(link.settle() for link in self._loop.connections.values()))
        await cancel_all(*self._tasks)

    def _open_channel(self, name: str, address: str) -> grpc.aio.Channel:
        tls = self._server.tls
        bank = Identity(tls.identity.cluster, PeerKind.BANK, name)
        return log_calls(dial(address, tls, bank), self._log, bank)


class Status:
    """Reports the gateway's health."""

    def __init__(
        self,
        loop: PaymentEngine,
        store: GatewayStore,
        money: BalanceMonitor,
        issuer: TokenIssuer,
        holders: AccountHolders,
    ) -> None:
        self.is_ready = False
        self.holders = holders
        self._money = money
        self._issuer = issuer
        self._loop = loop
        self._store = store

    def describe(self, status: operator_pb2.GetStatusResponse) -> None:
        """Fill in readiness and counters."""
        status.is_ready = self.is_ready
        status.not_ready_reason = "" if self.is_ready else "connecting to the banks"
        status.commits = self._store.commits
        status.certificate.token_key = self._issuer.key_id
        links = self._loop.connections.values()
        status.certificate.has_stale_streams = not all(link.is_renewed for link in links)
        gateway = status.gateway
        gateway.epoch = self._loop.coordinator.epoch
        gateway.committed, gateway.declined = self._store.counters()
        gateway.in_flight = len(self._loop.coordinator.in_flight)
        gateway.durations.extend(self._loop.durations.counts)
        gateway.durations_sum_us = self._loop.durations.sum_us
        verdict = self._money.verdict
        if verdict is not None:
            gateway.balance_check, gateway.balance_check_failed = verdict.said, verdict.has_failed
            gateway.balance_check_age_ms = int((time.monotonic() - verdict.at_s) * 1000)
        gateway.balance_check_error = self._money.unknown
        for link in links:
            gateway.banks.add(name=link.name, address=link.address, is_connected=link.is_connected)
        gateway.diverged_banks.extend(link.name for link in links if link.difference)
        differences = {link.difference for link in links if link.difference}
        status.warnings.extend(sorted(differences))
        status.warnings.extend(
            f"{link.name} accepts no new connection ({link.renewal_fault[:200]}), only the one from before"
            f" certificates changed: restart it, or, if you do not trust it, `cluster certs revoke {link.name}`"
            for link in links
            if link.renewal_fault
        )
        status.warnings.extend(self.holders.check_banks(self._loop.coordinator.connected))
        status.warnings.extend(_describe_contradicted(self._loop.coordinator))


def _describe_contradicted(coordinator: Coordinator) -> Iterator[str]:
    """Report banks whose payers need the operator; what `cluster indoubt` settles is reported elsewhere."""
    settled_by_hand = {transaction[:2] for transaction in coordinator.unresolved}
    banks = Counter(bank for key, bank in coordinator.contradicted.items() if key not in settled_by_hand)
    for bank, count in sorted(banks.items()):
        yield (
            f"{bank} says it has committed payments on which the gateway has no decision ({count}): their payers"
            " get no answer; `cluster audit` lists them, and once that bank's books are correct,"
            " `cluster restart gateway` lets them be sent again"
        )


if __name__ == "__main__":
    main()
