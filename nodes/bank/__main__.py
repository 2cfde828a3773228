"""Start a bank: ``python -m nodes.bank --help`` lists everything it needs."""

import argparse
import asyncio
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path

from interbank.names import BANK_NAME_RULE, PeerKind, is_bank_name
from interbank.v1 import audit_pb2_grpc, bank_pb2_grpc, operator_pb2, operator_pb2_grpc
from nodes.audit.service import AuditService
from nodes.bank.authorization import Grants
from nodes.bank.engine import BankEngine
from nodes.bank.gateway_client import GatewayClient
from nodes.bank.provisioning import AccountsDiffer, Opener, parse_part, split_accounts
from nodes.bank.service import BankService
from nodes.common.failpoints import failpoint
from nodes.common.parent_watch import end_with_parent
from nodes.common.process import add_node_flags, parse_address, run_node, run_or_die, tls_files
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


def main() -> int:
    """Run a bank until it is told to stop; return the exit code."""
    flags = _parse_flags()
    enable_storage_failpoints(flags.crash_points)
    failpoint("bank.start.before-parent-watch")
    end_with_parent(flags.lifeline_fd)
    return run_node(lambda told: _serve(flags, told))


def _parse_flags() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m nodes.bank",
        description="A bank: keeps its customers' books and takes part in payments that a gateway coordinates.",
        epilog="The bank registers with the gateway by itself and serves until SIGTERM stops it.",
    )
    parser.add_argument("--name", type=_parse_name, required=True, help=f"the bank's name: {BANK_NAME_RULE}")
    parser.add_argument(
        "--advertise", type=parse_address, help="host:port at which the gateway reaches this bank, if not --listen"
    )
    parser.add_argument("--gateway", type=parse_address, required=True, help="host:port of the gateway")
    parser.add_argument(
        "--accounts",
        type=Path,
        required=True,
        help='JSON file of accounts to open: {"currency": "INR", "accounts": {"alice": 500000}} in minor units;'
        " existing accounts keep their balance",
    )
    add_node_flags(parser)
    flags = parser.parse_args()
    if flags.advertise is None and _is_every_address(flags.listen):
        parser.error(
            f"--advertise is needed: at {flags.listen} the gateway would reach itself;"
            " give the host:port at which it reaches this bank"
        )
    return flags


def _is_every_address(address: str) -> bool:
    """Tell whether ``address`` is a wildcard, which listens on every address but names none."""
    try:
        return ip_address(address.rpartition(":")[0].strip("[]")).is_unspecified
    except ValueError:
        return False


def _parse_name(text: str) -> str:
    if not is_bank_name(text):
        raise argparse.ArgumentTypeError(f"{text!r} cannot be a bank's name: {BANK_NAME_RULE}")
    return text


async def _serve(flags: argparse.Namespace, told: asyncio.Event) -> None:
    tls = load_server_tls(tls_files(flags), kind=PeerKind.BANK, name=flags.name)
    parts = split_accounts(flags.accounts)
    currency = parse_part(flags.accounts, parts[0]).currency
    log = open_event_log(flags.log, flags.name)
    store = BankStore.open(flags.database, flags.name)
    failpoint("bank.start.before-provisioning")
    opener, opened = Opener(flags.accounts, store), 0
    # Such differences are reported while the bank runs: it can serve without the new accounts.
    with suppress(AccountsDiffer):
        opened = sum(opener.open_new(parts))
    loop = BankEngine(flags.name, store, Grants(tls.identity.cluster), lambda found: log_contradiction(log, found))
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
    server.watch.written = (audit,)
    guard_database(server.watch, flags.database, store.copy_to)
    server.add(bank_pb2_grpc.add_BankServiceServicer_to_server, service)
    auditing = AuditService(store.chain, loop.standings.find, service.read_records, store.resume_checkpoints)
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
    sys.exit(main())
