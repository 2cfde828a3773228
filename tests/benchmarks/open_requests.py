"""``make bench-requests``: what a million open payment requests cost the gateway, and what their expiry does."""

import asyncio
import secrets
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from statistics import median
from uuid import UUID

import click

from interbank import new_payment_id
from nodes.core.coordinator import Request
from nodes.core.models import Consent, Kind, RequestTerms, Transaction
from nodes.core.payment_requests import REQUEST_DEFAULT_S, SECRET_BYTES
from nodes.gateway.batch import BatchResult, Begin, Now, begin_epoch, process_batch
from nodes.gateway.transaction_log import TransactionLog
from nodes.storage import database_at
from orchestrator.chaos.bench import BenchLoad, bench_cluster
from orchestrator.chaos.harness.cluster import ClusterHandle
from orchestrator.chaos.harness.generator import CallStyle, LoadGenerator, Samples
from orchestrator.chaos.harness.report import percentile
from orchestrator.chaos.harness.workload import COMMITTED, CURRENCY
from orchestrator.output.errors import CommandError
from orchestrator.proxy.addresses import GATEWAY
from tests.benchmarks.slices import audit, errors_as_messages, node_pids, peak_rss_mb, restart_gateway
from tests.benchmarks.table import format_table, judge

_LOAD = BenchLoad("unary", CallStyle.UNARY, callers=64)
_MERCHANT, _BANK = "payer-0", "BANK01"
_BATCH_SIZE = 10_000
_START_TARGET_S, _MEMORY_TARGET_MB = 1, 50
"""Above the figures without requests."""
_MARGIN_S = 5
_EXPIRED_PER_S_MIN = 50

Span = tuple[float, float]


def _new_request(expires_at_us: int) -> Transaction:
    account = _MERCHANT, _BANK
    return Transaction(
        UUID(new_payment_id()).bytes, *account, *account, 4999, CURRENCY, "An order", Kind.REQUEST,
        expires_at_us=expires_at_us, duration_s=REQUEST_DEFAULT_S,
        request_terms=RequestTerms(secrets.token_bytes(SECRET_BYTES)),
    )  # fmt: skip


async def _write_requests(database: Path, log: Path, count: int, expires_at_us: int) -> str:
    """Record requests as a gateway does, without a server. Return the id of the last, which expires last."""
    async with await database_at(database).open_gateway() as store:
        with closing(TransactionLog(log)) as transactions:
            await transactions.open(store)
            state = await begin_epoch(store, timeout_ms=1000)
            for written in range(0, count, _BATCH_SIZE):
                now_us, results = time.time_ns() // 1000, list[BatchResult]()
                batch = [_new_request(expires_at_us) for _ in range(min(_BATCH_SIZE, count - written))]
                requests = [Request(each, lambda _: None, Consent("", 0, now_us)) for each in batch]
                await process_batch(state, [Begin(requests)], Now(0, now_us), results.append)
                await transactions.append(results[0].effects.decisions.values(), store)
    return str(UUID(bytes=batch[-1].payment_id))


def _estimate_writing_s(count: int, scratch: Path) -> float:
    sample, started_s = min(count, 3 * _BATCH_SIZE), time.monotonic()
    with tempfile.TemporaryDirectory(dir=scratch) as folder:
        asyncio.run(_write_requests(Path(folder, "sample.db"), Path(folder, "sample.json"), sample, 1))
    return (time.monotonic() - started_s) * count / sample


def _measure_start(cluster: ClusterHandle, rounds: int) -> tuple[float, float]:
    """Start the cluster. Return the median seconds of the gateway's restarts, and its peak MB after the last."""
    cluster.up()
    starts_s = []
    for _ in range(rounds):
        started_s = time.monotonic()
        restart_gateway(cluster)
        starts_s.append(time.monotonic() - started_s)
    return median(starts_s), peak_rss_mb(node_pids(cluster)[GATEWAY])


def _pay_during_expiry(
    cluster: ClusterHandle, last_id: str, count: int, deadline_s: float, slice_s: float
) -> tuple[Samples, Span, Span]:
    """Return the payments, the span of the expiry, and one before it. Times are on the monotonic clock."""

    def is_open() -> bool:
        return merchant.payment_request(last_id).status == "open"

    with (
        cluster.connect(_MERCHANT, retry=True, renew=True) as merchant,
        LoadGenerator(_LOAD.generator_config(cluster)) as load,
    ):
        load.stop()
        is_in_time = is_open()
        time.sleep(max(0, deadline_s - 2 * slice_s - _MARGIN_S - time.monotonic()))
        load.resume()
        load.run_for(slice_s)
        if not is_in_time or time.monotonic() > deadline_s:
            raise CommandError(
                "the requests were due too early, because the machine has slowed down: run it again"
            )
        before = load.run_for(deadline_s - time.monotonic())
        while is_open():
            if load.run_for(0.1)[1] > deadline_s + 60 + count / _EXPIRED_PER_S_MIN:
                raise CommandError(f"fewer than {_EXPIRED_PER_S_MIN} requests expire in a second")
        during = deadline_s, time.monotonic()
        return load.stop(), during, before


def _describe_expiry(samples: Samples, during: Span, before: Span, count: int) -> Iterator[list[str]]:
    windows, took_s = (samples.window(*during), samples.window(*before)), during[1] - during[0]
    failed = samples.outcomes.total() - samples.outcomes[COMMITTED]
    yield ["expiry: seconds", f"{took_s:.1f}", "", ""]
    yield ["expiry: requests/s", f"{count / took_s:,.0f}", "", ""]
    yield ["expiry: failed payments", f"{failed:,}", "", judge(failed, 0, is_maximum=True)]
    yield ["expiry: payments/s", *(f"{each.payments_per_s:,.0f}" for each in windows), ""]
    for name, percent in (("median", 50), ("99th percentile", 99), ("worst", 100)):
        latencies_ms = (f"{percentile(each.latencies_ms, percent):,.0f}" for each in windows)
        yield [f"expiry: {name} latency, ms", *latencies_ms, ""]


@click.command(context_settings={"show_default": True})
@click.option("--requests", "count", type=click.IntRange(1), default=1_000_000, help="The open requests.")
@click.option("--rounds", type=click.IntRange(1), default=3, help="The number of starts, with and without them.")
@click.option("--slice", "slice_s", type=click.FloatRange(0.1), default=2.0, help="The seconds of the warm-up.")
@click.option("--scratch", type=click.Path(path_type=Path), default="/var/tmp", help="Where to put the cluster.")
@errors_as_messages()
def main(count: int, rounds: int, slice_s: float, scratch: Path) -> None:
    """Print the gateway's start and memory, and the payments during the expiry, in Markdown. Then audit."""
    with bench_cluster(_LOAD, scratch) as cluster:
        cluster.down()
        started_s = time.monotonic()
        plain_s, plain_mb = _measure_start(cluster, rounds)
        cluster.down()
        needed_s = time.monotonic() - started_s + _estimate_writing_s(count, scratch)
        lead_s = 2 * (needed_s + slice_s + _MARGIN_S)
        click.echo(f"writing {count:,} requests that expire in {lead_s:.0f} s", err=True)
        deadline_s, deadline_us = time.monotonic() + lead_s, int((time.time() + lead_s) * 1e6)
        files = cluster.folder.database(GATEWAY), cluster.folder.transaction_log(GATEWAY)
        last_id = asyncio.run(_write_requests(*files, count, deadline_us))
        start_s, start_mb = _measure_start(cluster, rounds)
        samples, during, before = _pay_during_expiry(cluster, last_id, count, deadline_s, slice_s)
        lines = [
            [title, f"{found:.2f}", f"{plain:.2f}", judge(found, round(plain + target, 1), is_maximum=True)]
            for title, found, plain, target in (
                ("start of the gateway, s", start_s, plain_s, _START_TARGET_S),
                ("peak MB of the gateway, after that start", start_mb, plain_mb, _MEMORY_TARGET_MB),
            )
        ]
        lines += _describe_expiry(samples, during, before, count)
        lines.append(["expiry: peak MB of the gateway", f"{peak_rss_mb(node_pids(cluster)[GATEWAY]):.2f}", "", ""])
        click.echo(format_table(["", f"{count:,} requests", "none, or none due", "target"], lines))
        click.echo(audit(cluster, 2 * count + samples.outcomes[COMMITTED]), err=True)
        if failed := [f"{times:,} {each}" for each, times in samples.outcomes.items() if each != COMMITTED]:
            raise CommandError(f"payments did not commit: {'; '.join(failed)}")


if __name__ == "__main__":
    main()
