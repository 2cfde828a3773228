"""``make bench-features``: what limits, settlement windows, expiries and event feeds cost a paying client."""

import asyncio
import json
import math
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass, replace
from datetime import timedelta
from pathlib import Path
from typing import Any

import click
import yaml

from interbank import AsyncClient
from interbank.names import Identity, PeerKind
from interbank.tls import dial_blocking
from interbank.v1 import feed_pb2, feed_pb2_grpc, payment_pb2, payment_pb2_grpc
from orchestrator.chaos.bench import BenchLoad, bench_cluster
from orchestrator.chaos.harness.cluster import ClusterHandle
from orchestrator.chaos.harness.generator import CallStyle, LoadGenerator, Samples
from orchestrator.chaos.harness.workload import COMMITTED
from orchestrator.config.paths import ClusterFolder
from orchestrator.ops.admin_client import connect_gateway
from orchestrator.output.errors import CommandError
from tests.benchmarks.slices import System, alternate, audit, errors_as_messages, median, median_ratio, node_pids
from tests.benchmarks.table import format_table, judge

_UNARY = BenchLoad("unary", CallStyle.UNARY, callers=64)
_BATCH = BenchLoad("batch", CallStyle.STREAM, callers=4, batch=1024)
_RATE_TARGET, _CLOSE_TARGET_S = 0.9, 1
_NEVER_REACHED = "1,000,000,000.00"
_AUTHORIZED_PER_S_MIN = 600
_RELEASE_TIMEOUT_S = 600
_WATCHERS_PER_CONNECTION = 64

Lines = Iterator[list[str]]
"""Each has a title, the figure with the feature and without it, their ratio, and the verdict."""


@dataclass(frozen=True)
class _Options:
    payments: int
    authorizations: int
    watchers: int
    rounds: int
    slice_s: float
    scratch: Path


def _limits(options: _Options) -> Lines:
    def add_limits(config: Any, users: Any) -> None:
        for bank in config["banks"].values():
            bank["net_debit_cap"] = _NEVER_REACHED
        for user in users:
            user["limits"] = {"per_payment": _NEVER_REACHED, "per_day": _NEVER_REACHED}

    with bench_cluster(_BATCH, options.scratch, configure=edited_by(add_limits)) as cluster:
        lines, committed = _compare("limits and caps", cluster, options)
        status = cluster.leader_status("gateway").gateway
        if not (status.net_debit_caps and status.daily_limits):
            raise CommandError("the limits were not in force")
        click.echo(audit(cluster, committed), err=True)
    yield from lines


def _watchers(options: _Options) -> Lines:
    names = [f"watcher-{number}" for number in range(options.watchers)]

    def add_watchers(config: Any, users: Any) -> None:
        config["gateway"]["limits"] = {"max_concurrent_calls": len(names) + 256}
        users += [users[0] | {"name": name, "accounts": {}} for name in names]

    with bench_cluster(_BATCH, options.scratch, configure=edited_by(add_watchers)) as cluster:
        with ExitStack() as stack:
            tls, streams = cluster.load_tls(), []
            gateway = Identity(tls.identity.cluster, PeerKind.GATEWAY)
            for number, name in enumerate(names):
                if number % _WATCHERS_PER_CONNECTION == 0:
                    channel = stack.enter_context(dial_blocking(cluster.address, tls, gateway))
                login = payment_pb2.LoginRequest(user=name, password=cluster.password)
                token = payment_pb2_grpc.PaymentServiceStub(channel).Login(login, timeout=60).token
                watch = feed_pb2_grpc.FeedServiceStub(channel).WatchEvents
                streams.append(
                    watch(feed_pb2.WatchEventsRequest(), metadata=(("authorization", f"Bearer {token}"),))
                )
                next(streams[-1])  # the first response shows that the gateway serves the stream
            lines, committed = _compare(f"{len(names):,} idle watchers", cluster, options)
            if ended := sum(not stream.is_active() for stream in streams):
                raise CommandError(f"{ended} streams have ended")
        click.echo(audit(cluster, committed), err=True)
    yield from lines


def _window(options: _Options) -> Lines:
    with bench_cluster(replace(_UNARY, history=options.payments), options.scratch) as cluster:
        with connect_gateway(cluster.config) as operator, LoadGenerator(_UNARY.generator_config(cluster)) as load:
            operator.status()  # connects
            load.run_for(options.slice_s)
            before = load.run_for(options.slice_s)
            window = operator.close_window(1, "benchmark").window
            close_s = time.monotonic() - before[1]
            during = before[1], load.run_for(options.slice_s)[1]  # a delayed payment ends after the closing
            samples = load.stop()
        if window.transfers < options.payments:
            raise CommandError(f"the window has only {window.transfers:,} payments")
        click.echo(audit(cluster, options.payments + samples.outcomes[COMMITTED]), err=True)
    title = f"closing a window of {options.payments:,}"
    yield [f"{title}: seconds", f"{close_s:.3f}", "", "", judge(close_s, _CLOSE_TARGET_S, is_maximum=True)]
    yield from _disturbance(title, samples, during, before)


def _expiry(options: _Options) -> Lines:
    count = options.authorizations
    with bench_cluster(_UNARY, options.scratch) as cluster:
        with cluster.connect("payer-0") as payer, LoadGenerator(_UNARY.generator_config(cluster)) as load:
            committed = load.stop().outcomes[COMMITTED]
            lead_s = 2 * options.slice_s
            deadline_s = time.monotonic() + count / _AUTHORIZED_PER_S_MIN + lead_s + 5
            asyncio.run(_authorize(cluster, count, deadline_s, deadline_s - lead_s))
            time.sleep(max(0, deadline_s - lead_s - time.monotonic()))
            load.resume()
            load.run_for(options.slice_s)
            before = load.run_for(max(0, deadline_s - time.monotonic()))
            while payer.balances("BANK01").balances[0].reserved_minor:
                if load.run_for(0.1)[1] > deadline_s + _RELEASE_TIMEOUT_S:
                    raise CommandError(f"money is still reserved {_RELEASE_TIMEOUT_S} s after its deadline")
            during = deadline_s, time.monotonic()
            samples = load.stop()
        click.echo(audit(cluster, committed + 2 * count + samples.outcomes[COMMITTED]), err=True)
    title = f"{count:,} expiries"
    yield [f"{title}: seconds to release all", f"{during[1] - deadline_s:.1f}", "", "", ""]
    yield from _disturbance(title, samples, during, before)


async def _authorize(cluster: ClusterHandle, count: int, deadline_s: float, finish_by_s: float) -> None:
    """Create authorizations that expire in the second after ``deadline_s``: durations are whole seconds."""
    numbers = iter(range(count))

    async def authorize() -> None:
        for number in numbers:
            if time.monotonic() > finish_by_s:
                raise CommandError(f"this machine authorizes fewer than {_AUTHORIZED_PER_S_MIN} times a second")
            duration = timedelta(seconds=math.ceil(deadline_s - time.monotonic()))
            accounts = "payer-0@BANK01", f"payee-{number % _UNARY.payees}@BANK02"
            result = await client.authorize(*accounts, currency="INR", amount_minor=1, duration=duration)
            if result.outcome != COMMITTED:
                raise CommandError(f"an authorization was declined: {result.reason}")

    async with AsyncClient(cluster.address, cluster.load_tls()) as client:
        await client.login("payer-0", cluster.password)
        await asyncio.gather(*(authorize() for _ in range(_UNARY.callers)))


def edited_by(edit: Callable[[Any, Any], None]) -> Callable[[ClusterFolder], None]:
    """Return a ``configure`` for `bench_cluster`. ``edit`` changes the contents of cluster.yaml and the users."""

    def configure(folder: ClusterFolder) -> None:
        users_file = folder.root / "users.json"
        config, users = yaml.safe_load(folder.config.read_text()), json.loads(users_file.read_text())
        edit(config, users["users"])
        folder.config.write_text(yaml.safe_dump(config))
        users_file.write_text(json.dumps(users))

    return configure


def _compare(title: str, cluster: ClusterHandle, options: _Options) -> tuple[list[list[str]], int]:
    """Let a cluster take turns with a plain one. Return a line for each load, and the payments that it made."""
    lines = []
    with bench_cluster(_BATCH, options.scratch) as plain:
        ours, theirs = System(title, [*node_pids(cluster).values()]), System("plain", [*node_pids(plain).values()])
        for name, load in (("64 callers", _UNARY), ("batches of 1,024", _BATCH)):
            with (
                ours.load(load.generator_config(cluster), options.slice_s) as measure_ours,
                theirs.load(load.generator_config(plain), options.slice_s) as measure_theirs,
            ):
                slices = alternate({"with": measure_ours, "without": measure_theirs}, options.rounds)
            rates = [f"{median(each).payments_per_s:,.0f}" for each in slices.values()]
            ratio = median_ratio(slices["with"], slices["without"]).payments_per_s
            verdict = judge(ratio, _RATE_TARGET, is_maximum=False)
            lines.append([f"{title}: payments/s, {name}", *rates, f"**{ratio:.2f}**", verdict])
    return lines, ours.committed


def _disturbance(title: str, samples: Samples, during: tuple[float, float], before: tuple[float, float]) -> Lines:
    """Compare the payments during an event with those just before it."""
    windows = samples.window(*during), samples.window(*before)
    failed = samples.outcomes.total() - samples.outcomes[COMMITTED]
    yield [f"{title}: failed payments", f"{failed:,}", "", "", judge(failed, 0, is_maximum=True)]
    worst_ms = [f"{max(each.latencies_ms, default=math.inf):,.0f}" for each in windows]
    yield [f"{title}: worst latency, ms", *worst_ms, "", ""]
    yield [f"{title}: payments/s", *(f"{each.payments_per_s:,.0f}" for each in windows), "", ""]


_PARTS: dict[str, Callable[[_Options], Lines]] = {
    "limits": _limits,
    "window": _window,
    "expiry": _expiry,
    "watchers": _watchers,
}


@click.command(context_settings={"show_default": True})
@click.option("--only", type=click.Choice([*_PARTS]), multiple=True, help="Only this part; may be repeated.")
@click.option("--payments", type=click.IntRange(1), default=1_000_000, help="The payments in the window.")
@click.option("--authorizations", type=click.IntRange(1), default=100_000, help="How many expire together.")
@click.option("--watchers", type=click.IntRange(1), default=1000, help="The users who watch their events.")
@click.option("--rounds", type=click.IntRange(1), default=8, help="The number of slices of each cluster.")
@click.option("--slice", "slice_s", type=click.FloatRange(0.1), default=1.0, help="The seconds in a slice.")
@click.option("--scratch", type=click.Path(path_type=Path), default="/var/tmp", help="Where to put the clusters.")
@errors_as_messages()
def main(only: tuple[str, ...], **options: Any) -> None:
    """Print the figures with and without each feature in Markdown. Each cluster with a feature is audited."""
    lines: list[list[str]] = []
    try:
        for name in only or _PARTS:
            lines += _PARTS[name](_Options(**options))
    finally:  # a part that fails does not discard the figures of the others
        click.echo(format_table(["", "with", "without", "ratio", "target"], lines))


if __name__ == "__main__":
    main()
