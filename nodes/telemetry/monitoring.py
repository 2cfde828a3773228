"""A node's monitoring endpoint, which serves /metrics, /livez and /readyz over plain HTTP.

The server runs on the node's event loop, so if the loop is stuck, not even /livez responds. Because the loop also
processes payments, the server limits the number of connections, their duration, their rate, and the size of each
request.
"""

import asyncio
import socket
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from http import HTTPStatus
from itertools import accumulate

from cachetools.func import ttl_cache
from prometheus_client import generate_latest
from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from interbank.v1.operator_pb2 import BankPosition, GatewayStatus, GetStatusResponse
from nodes.common.errors import TransientError
from nodes.common.tasks import cancel_all
from nodes.telemetry.metrics import BUCKETS_MS

_CONNECTIONS_MAX = 32
_CONNECTION_TIMEOUT_S = 5.0
_REQUEST_MAX_BYTES = 8192
_ACCEPT_INTERVAL_S = 0.005
_METRICS_TTL_S = 0.25

METRICS = {
    "node_ready": "1 if the node is ready to serve requests, otherwise 0.",
    "node_leader": "1 if this replica is the leader (it holds the lease), otherwise 0. Always 1 on SQLite.",
    "node_leases_taken_total": (
        "The number of times that this process has acquired the lease and become the leader."
    ),
    "node_certificate_expiry_seconds": "The Unix time at which this process's TLS certificate expires.",
    "authority_expiry_seconds": (
        "The Unix time at which the certificate of the cluster's certificate authority expires."
    ),
    "client_certificate_expiry_seconds": (
        "The Unix time at which the certificate of a client that recently called the gateway expires."
    ),
    "warnings": "The number of problems that need an operator's attention. `cluster status` marks each with `!`.",
    "node_clock_error_seconds": (
        "The error of this process's clock, in seconds: positive if the clock is ahead, negative if it is behind,"
        " and 0 if it is not considered wrong."
    ),
    "disk_free_bytes": (
        "The free space, in bytes, on the disk that contains the SQLite database or the disk that contains the"
        " permanent logs, whichever is fuller."
    ),
    "disk_size_bytes": "The total size, in bytes, of the disk whose free space interbank_disk_free_bytes reports.",
    "commit_log_lag_seconds": (
        "How long the gateway's commit log has been missing commits that are in its database, in seconds. 0 while"
        " the log is complete."
    ),
    "last_backup_seconds": (
        "The Unix time of the most recent backup that was reported to this replica, or 0 if none was reported."
    ),
    "gateway_epoch": "The gateway's epoch, a counter that increases each time the gateway starts or fails over.",
    "gateway_bank_connected": "1 if the gateway reports that it is connected to the bank, otherwise 0.",
    "gateway_bank_clock_error_seconds": (
        "How far the bank's clock is ahead of the gateway's clock, in seconds (negative if it is behind). 0 if"
        " the clock is not considered wrong."
    ),
    "payments_total": "The number of payments that have been decided, by outcome (committed or declined).",
    "payments_in_flight": "The number of payments that have started but have not been decided yet.",
    "payment_seconds": (
        "The time from receiving a payment to reporting its outcome, in seconds, for payments in the gateway's"
        " current epoch."
    ),
    "rejected_requests_total": (
        "The number of requests that were rejected because a client exceeded one of its limits."
    ),
    "limit_declines_total": (
        "The number of requests that were declined in the gateway's current epoch because of a user's limit or a"
        " bank's net debit cap."
    ),
    "net_debit_cap_minor": "The bank's net debit cap (the most that it may owe the other banks), in minor units.",
    "net_debit_cap_used_minor": (
        "The amount that counts towards the bank's net debit cap, in minor units. Negative if the bank is owed"
        " more than it owes in the open settlement window."
    ),
    "daily_limit_used_max_ratio": (
        "The largest fraction of a daily limit that any user has used, where 1 is the whole limit."
    ),
    "users_near_daily_limit": "The number of users who have used at least 80% of their daily limit.",
    "money_conserved": "1 if all banks' ledgers balanced at the most recent balance check, or 0 if some did not.",
    "money_conserved_age_seconds": "The time since a balance check last read every bank's ledger, in seconds.",
    "money_unchecked": "1 for each bank that the most recent balance check could not read.",
    "bank_connected": "1 if the bank reports that the gateway is connected to it, otherwise 0.",
    "bank_in_doubt": (
        "The number of transactions that are in doubt: the bank has voted yes, but has not received the gateway's"
        " decision."
    ),
    "bank_in_doubt_seconds": (
        "The age of the bank's oldest in-doubt transaction, in seconds, or 0 if there is none."
    ),
    "bank_net_due_minor": (
        "The net amount that the bank owes all other banks, in minor units. Negative if the bank is owed money."
    ),
    "bank_in_doubt_minor": "The total amount of the bank's in-doubt transactions, in minor units.",
    "bank_position_minor": (
        "The net amount that the other banks owe the bank according to the gateway, in minor units. Negative if"
        " the bank owes money."
    ),
    "bank_open_window": "The number of the open settlement window.",
    "bank_open_window_minor": (
        "The amount that the bank has received in the open window minus the amount it has sent, in minor units."
    ),
    "bank_debts_minor": "The sum of the bank's unsettled debts from closed windows, in minor units.",
    "bank_claims_minor": "The sum of the bank's unsettled claims from closed windows, in minor units.",
    "bank_cap_minor": "The bank's own net debit cap, in minor units. Omitted if the bank has no cap.",
    "bank_cap_used_minor": "The amount that counts towards the bank's own net debit cap, in minor units.",
    "bank_recalls_to_answer": "The number of payment recalls that are waiting for this bank's answer.",
    "own_ledger_outbox": (
        "The number of transfers that the bank's node has ordered and the bank's own ledger has not answered yet."
    ),
    "own_ledger_outbox_seconds": (
        "The age of the oldest transfer that the bank's own ledger has not answered yet, in seconds."
    ),
    "own_ledger_failing": (
        "1 if calls to the connector for the bank's own ledger have failed in the last minute, otherwise 0."
    ),
    "own_ledger_stopped": (
        "1 if the bank is declining payments until its own ledger has been reconciled, otherwise 0."
    ),
    "own_ledger_unapplied_total": (
        "The number of transfers that were redirected to the internal account @unapplied because a customer's"
        " account rejected them."
    ),
}
"""Maps the name of each metric, without the prefix ``interbank_``, to its help text."""

Labels = Mapping[str, str]
Sample = tuple[str, Labels, float]
"""One sample, as (name without the prefix ``interbank_``, labels, value)."""


def status_samples(status: GetStatusResponse) -> Iterator[Sample]:
    """Yield the metric samples of one process. Only a leader reports the samples about payments and the ledger."""
    yield "node_ready", {}, status.is_ready
    yield "node_leader", {}, status.replica.is_leader or status.HasField("detail")
    yield "warnings", {}, len(status.warnings)
    yield "node_clock_error_seconds", {}, status.clock_error_s
    if status.HasField("replica"):
        yield "node_leases_taken_total", {}, status.replica.leases_taken
    if status.disk_size_bytes:
        yield "disk_free_bytes", {}, status.disk_free_bytes
        yield "disk_size_bytes", {}, status.disk_size_bytes
    if status.HasField("last_backup_at"):
        yield "last_backup_seconds", {}, status.last_backup_at.seconds
        yield "commit_log_lag_seconds", {}, status.commit_log_lag_ms / 1000
    if status.certificate.HasField("not_after"):
        yield "node_certificate_expiry_seconds", {}, status.certificate.not_after.seconds
    if status.certificate.HasField("authority_not_after"):
        yield "authority_expiry_seconds", {}, status.certificate.authority_not_after.seconds
    for identity, expiry_s in sorted(status.certificate.caller_expiries.items()):
        yield "client_certificate_expiry_seconds", {"identity": identity}, expiry_s
    for each in status.rejections:
        yield "rejected_requests_total", {"identity": each.identity, "limit": each.limit}, each.count
    if status.HasField("gateway"):
        yield from _gateway_samples(status.gateway)
    if status.HasField("bank"):
        yield "bank_connected", {}, status.bank.gateway_is_connected
        yield "bank_in_doubt", {}, status.bank.in_doubt
        yield "bank_in_doubt_seconds", {}, status.bank.oldest_in_doubt_ms / 1000
        yield "bank_net_due_minor", {}, status.bank.net_due_minor
        yield "bank_in_doubt_minor", {}, status.bank.in_doubt_minor
    if status.bank.HasField("position"):
        yield from _position_samples(status.bank.position)
    if status.bank.HasField("own_ledger"):
        outside = status.bank.own_ledger
        yield "own_ledger_outbox", {}, outside.outbox
        yield "own_ledger_outbox_seconds", {}, outside.oldest_ms / 1000
        yield "own_ledger_failing", {}, bool(outside.error)
        yield "own_ledger_stopped", {}, bool(outside.stopped)
        yield "own_ledger_unapplied_total", {}, outside.redirected


def _position_samples(position: BankPosition) -> Iterator[Sample]:
    yield "bank_position_minor", {}, int(position.net_minor)
    yield "bank_open_window", {}, position.open_window
    yield "bank_open_window_minor", {}, int(position.open_window_minor)
    yield "bank_debts_minor", {}, int(position.debts_minor)
    yield "bank_claims_minor", {}, int(position.claims_minor)
    yield "bank_cap_used_minor", {}, int(position.cap_used_minor)
    yield "bank_recalls_to_answer", {}, position.recalls_to_answer
    if position.cap_minor:
        yield "bank_cap_minor", {}, int(position.cap_minor)


def _gateway_samples(gateway: GatewayStatus) -> Iterator[Sample]:
    yield "gateway_epoch", {}, gateway.epoch
    for bank in gateway.banks:
        yield "gateway_bank_connected", {"bank": bank.name}, bank.is_connected
    for bank in gateway.banks:
        yield "gateway_bank_clock_error_seconds", {"bank": bank.name}, bank.clock_error_s
    yield "payments_total", {"outcome": "committed"}, gateway.committed
    yield "payments_total", {"outcome": "declined"}, gateway.declined
    yield "payments_in_flight", {}, gateway.in_flight
    bounds = [*(str(bound_ms / 1000) for bound_ms in BUCKETS_MS), "+Inf"]
    for bound, count in zip(bounds, accumulate(gateway.durations), strict=False):
        yield "payment_seconds_bucket", {"le": bound}, count
    yield "payment_seconds_count", {}, sum(gateway.durations)
    yield "payment_seconds_sum", {}, gateway.durations_sum_us / 1_000_000
    yield "limit_declines_total", {"limit": "user"}, gateway.declined_by_user_limit
    yield "limit_declines_total", {"limit": "net_debit_cap"}, gateway.declined_by_cap
    for cap in gateway.net_debit_caps:
        yield "net_debit_cap_minor", {"bank": cap.name}, cap.limit_minor
        yield "net_debit_cap_used_minor", {"bank": cap.name}, cap.used_minor
    # No series names a user, because the endpoint is not authenticated.
    shares = (each.used_minor / max(1, each.limit_minor) for each in gateway.daily_limits)
    yield "daily_limit_used_max_ratio", {}, max(shares, default=0)
    yield "users_near_daily_limit", {}, gateway.users_near_daily_limit
    if gateway.balance_check:
        for name in gateway.unchecked_banks:
            yield "money_unchecked", {"bank": name}, 1
        if gateway.balance_check_failed or not gateway.unchecked_banks:
            yield "money_conserved", {}, not gateway.balance_check_failed
        yield "money_conserved_age_seconds", {}, (gateway.unchecked_for_ms or gateway.balance_check_age_ms) / 1000


@dataclass(frozen=True)
class SampleCollector(Collector):
    """Groups samples into Prometheus metrics. ``descriptions`` contains the help texts, like `METRICS`."""

    samples: Iterable[Sample]
    descriptions: Mapping[str, str]

    def collect(self) -> Iterable[Metric]:
        """Return the metrics that have samples."""
        metrics: dict[str, Metric] = {}
        for name, labels, value in self.samples:
            family, kind = name, "counter" if name.endswith("_total") else "gauge"
            if name not in self.descriptions:
                family, kind = name.rpartition("_")[0], "histogram"
            if family not in metrics:
                description = self.descriptions[family]
                metrics[family] = Metric(f"interbank_{family}".removesuffix("_total"), description, kind)
            metrics[family].add_sample(f"interbank_{name}", dict(labels), value)
        return metrics.values()


@asynccontextmanager
async def serve_monitoring(address: str, get_status: Callable[[], GetStatusResponse]) -> AsyncIterator[None]:
    """Serve at ``host:port`` until the context exits. Raises `TransientError` if the port cannot be bound.

    ``get_status`` is called on the event loop, and must not wait for the database.
    """
    host, _, port = address.rpartition(":")
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        listener = socket.create_server(
            (host.strip("[]"), int(port)), family=family, dualstack_ipv6=host == "[::]"
        )
    except OSError as error:
        cause = str(error.strerror).partition(" (")[0]
        raise TransientError(
            f"cannot listen on {address}: {cause}; choose another address for monitoring"
        ) from error
    with listener:
        listener.setblocking(False)
        task = asyncio.create_task(_Endpoint(get_status).accept(listener))
        try:
            yield
        finally:
            await cancel_all(task)


class _Endpoint:
    """An HTTP server that answers one GET on each connection."""

    def __init__(self, get_status: Callable[[], GetStatusResponse]) -> None:
        self._get_status = get_status
        self._metrics = ttl_cache(ttl=_METRICS_TTL_S)(self._render_metrics)
        self._loop = asyncio.get_running_loop()

    async def accept(self, listener: socket.socket) -> None:
        tasks: list[asyncio.Task[None]] = []
        try:
            while True:
                with suppress(OSError):  # the client has left, or the process is out of file descriptors
                    connection, _ = await self._loop.sock_accept(listener)
                    tasks = [task for task in tasks if not task.done()]
                    if len(tasks) >= _CONNECTIONS_MAX:
                        # Refusing the newest instead would let idle connections fail a liveness probe.
                        tasks.pop(0).cancel()
                    tasks.append(asyncio.create_task(self._serve(connection)))
                await asyncio.sleep(_ACCEPT_INTERVAL_S)
        finally:
            await cancel_all(*tasks)

    async def _serve(self, connection: socket.socket) -> None:
        with connection, suppress(OSError):  # includes TimeoutError
            async with asyncio.timeout(_CONNECTION_TIMEOUT_S):
                request = await self._loop.sock_recv(connection, _REQUEST_MAX_BYTES)
                while b"\r\n\r\n" not in request:
                    await asyncio.sleep(_ACCEPT_INTERVAL_S)  # a request sent byte by byte must not occupy the loop
                    if not (more := await self._loop.sock_recv(connection, _REQUEST_MAX_BYTES - len(request))):
                        return
                    request += more
                status, body = self._respond(request)
                head = (
                    f"HTTP/1.1 {status.value} {status.phrase}\r\nConnection: close\r\n"
                    f"Content-Length: {len(body)}\r\n"
                    "Content-Type: text/plain; version=0.0.4; charset=utf-8\r\n\r\n"
                )
                await self._loop.sock_sendall(connection, head.encode() + body)

    def _respond(self, request: bytes) -> tuple[HTTPStatus, bytes]:
        match request.partition(b"?")[0].split(maxsplit=2)[:2]:
            case [b"GET", b"/livez"]:
                return HTTPStatus.OK, b"ok\n"
            case [b"GET", b"/readyz"]:
                if (status := self._get_status()).is_ready:
                    return HTTPStatus.OK, b"ok\n"
                return HTTPStatus.SERVICE_UNAVAILABLE, f"{status.not_ready_reason}\n".encode()
            case [b"GET", b"/metrics"]:
                return HTTPStatus.OK, self._metrics()
        return HTTPStatus.NOT_FOUND, b"GET /metrics, /livez or /readyz\n"

    def _render_metrics(self) -> bytes:
        status = self._get_status()
        samples = [
            (name, {"node": status.name, **labels}, value) for name, labels, value in status_samples(status)
        ]
        return generate_latest(SampleCollector(samples, METRICS))
