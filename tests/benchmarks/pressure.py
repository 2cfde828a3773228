"""``make bench-pressure``: how a cluster keeps its speed on a slow or busy machine, as ratios within one run."""

import asyncio
import os
import re
import ssl
import statistics
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from functools import partial
from operator import truediv
from pathlib import Path

import click
import psutil

from interbank import AsyncClient
from nodes.control.client import fetch_supervisor
from nodes.core.process_names import GATEWAY
from orchestrator.config.ports import reserve_port
from orchestrator.lab.bench.generator import CallStyle
from orchestrator.lab.bench.run import BenchLoad
from orchestrator.lab.harness.cluster import ClusterHandle, ClusterSpec, TempCluster
from tests.benchmarks import overload
from tests.benchmarks.checkouts import default_clusters, measure_idle, run_cluster
from tests.benchmarks.peers import CASES, Contestants
from tests.benchmarks.slices import System, alternate, errors_as_messages, median_ratio, node_pids
from tests.benchmarks.table import FAIR, OURS, format_table

_ROOT = Path(__file__).parents[2]
_FEW_CALLERS = BenchLoad("few", CallStyle.UNARY, callers=4, payees=0)
_LOADS = {
    "1 caller": replace(_FEW_CALLERS, callers=1),
    "2 callers": replace(_FEW_CALLERS, callers=2),
    "4 callers": _FEW_CALLERS,
    "8 callers": replace(_FEW_CALLERS, callers=8),
    "16 callers": replace(_FEW_CALLERS, callers=16),
    "100 random arrivals/s": replace(_FEW_CALLERS, arrivals_per_s=100),
    "64 callers": replace(_FEW_CALLERS, callers=64),
    "batches of 64": replace(_FEW_CALLERS, style=CallStyle.STREAM, batch=64),
}
_WATCHED_S, _STARVED_S = 5.0, 90.0

Rows = Iterator[tuple[str, float]]


@dataclass(frozen=True)
class Settings:
    """The other checkout, the directory for the clusters, and the number of rounds."""

    other: Path
    scratch: Path
    rounds: int


@contextmanager
def limit_cpu(pids: Iterable[int], cores: float) -> Iterator[None]:
    """Give processes and their descendants this many cores between them, with a cgroup. Requires root."""
    parent, limit = Path("/sys/fs/cgroup"), "cpu.max"
    if version_1 := re.search(r":cpu(?:,cpuacct)?:/(.*)", Path("/proc/self/cgroup").read_text()):
        parent, limit = parent / "cpu" / version_1[1], "cpu.cfs_quota_us"
    (group := parent / f"bench-{os.getpid()}").mkdir()
    try:
        (group / limit).write_text(str(round(cores * 100_000)))
        roots = list(map(psutil.Process, pids))
        for process in (each for root in roots for each in (root, *root.children(recursive=True))):
            with suppress(ProcessLookupError):
                (group / "cgroup.procs").write_text(str(process.pid))
        yield
    finally:
        for member in (group / "cgroup.procs").read_text().split():
            with suppress(ProcessLookupError):
                (parent / "cgroup.procs").write_text(member)
        group.rmdir()


def compare_with_peer(settings: Settings) -> Rows:
    """Yield the rate of many callers, relative to the fair peer."""
    with ExitStack() as stack:
        contestants = Contestants(stack, settings.scratch, 0)
        half = partial(limit_cpu, [os.getpid(), *contestants.list_pids()], len(os.sched_getaffinity(0)) / 2)
        for share, machine in ("", nullcontext), (", with half of the CPU time", half):
            for case in CASES["64"], CASES["16"]:
                with machine():
                    slices = contestants.measure(case, settings.rounds, 1.0).slices
                yield (
                    f"{case.title}{share}: rate, relative to the fair peer",
                    median_ratio(slices[OURS], slices[FAIR]).payments_per_s,
                )
        contestants.check()


def compare_with_checkout(settings: Settings) -> Rows:
    """Yield the speed and the CPU time of each load, relative to the other checkout. Both run side by side."""
    with ExitStack() as stack:
        clusters = {}
        for name, checkout in ("here", _ROOT), ("there", settings.other):
            cluster = clusters[name] = stack.enter_context(
                TempCluster(_FEW_CALLERS.cluster_spec, settings.scratch)
            )
            run_cluster(checkout, "up", "--file", cluster.folder.config)
        for title, load in _LOADS.items():
            with ExitStack() as callers:
                contestants = {
                    name: callers.enter_context(
                        System(name, [*node_pids(it).values()]).load(load.generator_config(it), 1.0)
                    )
                    for name, it in clusters.items()
                }
                ratio = median_ratio(*alternate(contestants, settings.rounds).values())
            yield (
                f"{title}: speed, relative to the other checkout",
                1 / ratio.p50_ms if load.arrivals_per_s else ratio.payments_per_s,
            )
            yield f"{title}: CPU time per payment, likewise", ratio.cpu_us


def compare_idle(settings: Settings) -> Rows:
    """Yield the CPU time of an idle cluster, and that of the nodes which wait for the gateway."""
    (ours, _), (theirs, _) = measure_idle([_ROOT, settings.other], settings.scratch, settings.rounds * 3)
    yield "An idle cluster: CPU time, relative to the other checkout", ours / theirs
    with default_clusters([_ROOT], settings.scratch, settings="restart: {backoff: 1h, max_backoff: 1h}") as [
        folder
    ]:
        cluster = ClusterHandle(folder)
        others = [psutil.Process(pid) for name, pid in node_pids(cluster).items() if name != GATEWAY]

        def watch(*command: str) -> float:
            cluster.run(*command)
            time.sleep(_WATCHED_S)
            before_s = sum(sum(each.cpu_times()[:2]) for each in others)
            time.sleep(2 * _WATCHED_S)
            return sum(sum(each.cpu_times()[:2]) for each in others) - before_s

        ratios = [watch("chaos", "kill", GATEWAY) / watch("restart", GATEWAY) for _ in range(3)]
    yield "The waiting nodes: CPU time without the gateway, relative to that with it", statistics.median(ratios)


def count_kills(settings: Settings) -> Rows:
    """Yield how many processes of a replicated cluster are restarted while it has a twentieth of a core."""
    with TempCluster(ClusterSpec(["HDFC"], {"alice": "1"}, replicas=2), settings.scratch) as cluster:
        cluster.up()
        before = node_pids(cluster)
        with limit_cpu([fetch_supervisor(cluster.folder.control_socket)["pid"]], 0.05):
            time.sleep(_STARVED_S)
        yield (
            "Healthy nodes that are killed at a twentieth of a core",
            len(before.items() - node_pids(cluster).items()),
        )


def compare_overload(settings: Settings) -> Rows:
    """Yield the rate of commits at ten times the capacity, through the library and through HTTP."""
    load, address = replace(_FEW_CALLERS, payers=1), f"localhost:{reserve_port()}"
    spec = load.cluster_spec
    with TempCluster(
        replace(spec, settings=f"{spec.settings}\napi: {{address: {address}}}"), settings.scratch
    ) as cluster:
        cluster.up()
        config = load.generator_config(cluster)

        async def measure() -> list[float]:
            async with AsyncClient(config.address, certs=cluster.folder.certs, name="shell") as client:
                await client.login(config.payers[0], config.password)
                key = await client.create_api_key(
                    "bench", "pay", password=config.password, daily_limit_minor=10**12
                )
                context = ssl.create_default_context(cafile=cluster.folder.ca_certificate)
                doors = (
                    overload.pay_by_library(client, config),
                    overload.pay_by_http(address, context, key.secret, config),
                )
                ratios = []
                for pay in doors:
                    capacities, rates = [], []
                    for _ in range(3):
                        capacities.append(await overload.measure_capacity(pay, _WATCHED_S))
                        rates.append(await overload.measure_overload(pay, capacities[-1]))
                    ratios.append(statistics.median(map(truediv, rates, capacities, strict=True)))
                return ratios

        for door, ratio in zip(("the library", "HTTP"), asyncio.run(measure()), strict=True):
            yield f"Ten times the capacity through {door}: commits, relative to the capacity", ratio


_PARTS: dict[str, Callable[[Settings], Rows]] = {
    "peer": compare_with_peer,
    "checkout": compare_with_checkout,
    "idle": compare_idle,
    "starved": count_kills,
    "overload": compare_overload,
}


@click.command(context_settings={"show_default": True})
@click.argument("other", type=click.Path(exists=True, file_okay=False, resolve_path=True, path_type=Path))
@click.option(
    "--only",
    "names",
    type=click.Choice(list(_PARTS)),
    multiple=True,
    help="Measure only this part. Repeat the option to select several parts. By default, all are measured.",
)
@click.option("--rounds", type=click.IntRange(1), default=10, help="The number of alternating rounds of 1 s.")
@click.option(
    "--scratch",
    type=click.Path(path_type=Path),
    default="/var/tmp",
    help="The directory in which to create the temporary clusters.",
)
@errors_as_messages()
def main(*, other: Path, names: tuple[str, ...], rounds: int, scratch: Path) -> None:
    """Measure this checkout under pressure, beside the fair peer and the checkout OTHER. Requires root."""
    lines = []
    for name in names or _PARTS:
        for title, figure in _PARTS[name](Settings(other, scratch.absolute(), rounds)):
            lines.append([title, f"{figure:.2g}" if figure < 1 else f"{figure:.3g}"])
            click.echo(": ".join(lines[-1]), err=True)
    click.echo(format_table(["Measurement", "Result"], lines))


if __name__ == "__main__":
    main()
