"""``make bench-commit-log``: what the gateway's commit log adds to the CPU time, latency and disk of a payment.

The product cannot switch the log off, so without_commit_log/sitecustomize.py removes it from one of two clusters.
"""

import os
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import click

from nodes.telemetry.archives import list_logs
from orchestrator.chaos.bench import BenchLoad, bench_cluster
from orchestrator.chaos.harness.cluster import ClusterHandle, poll
from orchestrator.chaos.harness.generator import CallStyle
from orchestrator.output.errors import CommandError
from orchestrator.proxy.addresses import GATEWAY
from tests.benchmarks.slices import System, alternate, audit, errors_as_messages, median, median_ratio, node_pids
from tests.benchmarks.table import format_table, judge
from tests.support.cluster_files import compressed_size

_LOADS = {
    "one": ("1 caller", BenchLoad("one", CallStyle.UNARY, callers=1)),
    "64": ("64 callers", BenchLoad("unary", CallStyle.UNARY, callers=64)),
    "batch-64": ("batches of 64", BenchLoad("batch", CallStyle.STREAM, callers=4, batch=64)),
}
_RATIO_TARGET, _BYTES_TARGET = 1.05, 150
_CATCH_UP_TIMEOUT_S = 60.0


@contextmanager
def _cluster_without_log(load: BenchLoad, scratch: Path) -> Iterator[ClusterHandle]:
    """Like `bench_cluster`. Raises `CommandError` at the end if the gateway has written a commit log anyway."""
    folders = str(Path(__file__).with_name("without_commit_log")), os.environ.get("PYTHONPATH")
    with ExitStack() as stack:
        with patch.dict(os.environ, PYTHONPATH=os.pathsep.join(filter(None, folders))):
            cluster = stack.enter_context(bench_cluster(load, scratch))
        yield cluster
        if written := list(cluster.config.commit_log(GATEWAY).glob("*")):
            raise CommandError(f"the gateway that should have no commit log has written {written[0]}")


def _require_current_log(cluster: ClusterHandle, timeout_s: float) -> None:
    if poll(lambda: cluster.leader_status(GATEWAY).commit_log_lag_ms, timeout_s, until=lambda lag_ms: not lag_ms):
        raise CommandError("the commit log is behind the database, so the comparison would be unfair")


def _compressed_log_size(cluster: ClusterHandle) -> int:
    """Return the bytes of an idle gateway's commit log after compression, without changing the log."""
    with TemporaryDirectory(dir=cluster.folder.root) as copy:
        shutil.copytree(cluster.config.commit_log(GATEWAY), copy, dirs_exist_ok=True)
        (log,) = (path for path in list_logs(Path(copy)) if path.suffix == ".log")
        return compressed_size(log)


def _compare(load: BenchLoad, rounds: int, slice_s: float, scratch: Path) -> list[str]:
    """Measure one load on two new clusters, audit both, and return the cells of its line."""
    with bench_cluster(load, scratch) as logged, _cluster_without_log(load, scratch) as unlogged:
        _require_current_log(logged, _CATCH_UP_TIMEOUT_S)
        setup_bytes = _compressed_log_size(logged)  # The users and their accounts are not a cost of payments.
        with_log = System("with the log", [*node_pids(logged).values()])
        without_log = System("without the log", [*node_pids(unlogged).values()])
        with (
            with_log.load(load.generator_config(logged), slice_s) as measure_with,
            without_log.load(load.generator_config(unlogged), slice_s) as measure_without,
        ):
            slices = alternate({"with": measure_with, "without": measure_without}, rounds)
        _require_current_log(logged, 0)
        click.echo(audit(logged, with_log.committed), err=True)
        click.echo(audit(unlogged, without_log.committed), err=True)
        payment_bytes = (_compressed_log_size(logged) - setup_bytes) / with_log.committed
    ours, baseline = map(median, slices.values())
    ratio = median_ratio(slices["with"], slices["without"])
    return [
        f"{ours.cpu_us:,.0f} / {baseline.cpu_us:,.0f}",
        f"**{ratio.cpu_us:.3f}** {judge(ratio.cpu_us, _RATIO_TARGET, is_maximum=True)}",
        f"{ours.p50_ms:.2f} / {baseline.p50_ms:.2f}",
        f"**{ratio.p50_ms:.3f}** {judge(ratio.p50_ms, _RATIO_TARGET, is_maximum=True)}",
        f"**{payment_bytes:,.0f}** {judge(payment_bytes, _BYTES_TARGET, is_maximum=True)}",
    ]


@click.command(context_settings={"show_default": True})
@click.option(
    "--load",
    "names",
    type=click.Choice(list(_LOADS)),
    multiple=True,
    help="Measure only this load. Repeat the option to select several loads. By default, all loads are measured.",
)
@click.option(
    "--rounds",
    type=click.IntRange(1),
    default=20,
    help="The number of times that each of the two clusters is measured under each load.",
)
@click.option(
    "--slice",
    "slice_s",
    type=click.FloatRange(0.1),
    default=1.0,
    help="The duration of each measurement, in seconds.",
)
@click.option(
    "--scratch",
    type=click.Path(path_type=Path),
    default="/var/tmp",
    help="The directory in which to create the temporary clusters.",
)
@errors_as_messages()
def main(names: tuple[str, ...], rounds: int, slice_s: float, scratch: Path) -> None:
    """Measure how much the gateway's commit log adds to the cost of a payment.

    A cluster with a commit log and a cluster without one take turns processing payments. The results are printed
    as a Markdown table, which shows the CPU time of the gateway and the banks for each payment, the median
    latency, and the compressed size of a payment in the log.
    """
    lines = []
    for title, load in (_LOADS[name] for name in names or _LOADS):
        click.echo(f"measuring {title}", err=True)
        lines.append([title, *_compare(load, rounds, slice_s, scratch)])
    heading = ["load", "CPU µs, with / without", "ratio", "p50 ms, with / without", "ratio", "compressed bytes"]
    click.echo(format_table(heading, lines))
    click.echo(f"\nMedians of {rounds} rounds of {slice_s:g} s.")


if __name__ == "__main__":
    main()
