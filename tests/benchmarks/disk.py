"""``make bench-disk``: the disk space that a payment takes for good, before and after the logs are compressed."""

from contextlib import closing
from pathlib import Path

import click

from nodes.telemetry.archives import Archiver, list_archives, list_logs, read_log
from orchestrator.chaos.bench import BenchLoad, bench_cluster
from orchestrator.chaos.harness.cluster import poll
from orchestrator.chaos.harness.generator import CallStyle
from tests.benchmarks.slices import System, audit, errors_as_messages, node_pids
from tests.benchmarks.table import format_table, judge

_LOAD = BenchLoad("disk", CallStyle.STREAM, callers=4, batch=64)
_TARGET_BYTES = 600
_COMPRESSION_TIMEOUT_S = 120.0


def compressed_size(log: Path) -> int:
    """Archive the rest of a stopped node's log, as the node would once it is full."""
    with closing(Archiver(log)) as archiver:
        archiver.rotate()
        poll(lambda: not any(each.exists() for each in list_archives(log)), _COMPRESSION_TIMEOUT_S)
    return sum(path.stat().st_size for path in log.parent.glob(f"{log.name}.*"))


@click.command(context_settings={"show_default": True})
@click.option("--seconds", type=click.FloatRange(0.1), default=30.0, help="How long to pay.")
@click.option("--scratch", type=click.Path(path_type=Path), default="/var/tmp", help="Where to put the cluster.")
@errors_as_messages()
def main(seconds: float, scratch: Path) -> None:
    """Print the bytes for each payment in Markdown. The request logs have a fixed size, and do not count."""
    with bench_cluster(_LOAD, scratch) as cluster:
        system, folder = System("cluster", [*node_pids(cluster).values()]), cluster.folder
        with system.load(_LOAD.generator_config(cluster), seconds) as measure:
            measure()
        click.echo(audit(cluster, system.committed), err=True)
        cluster.down()
        sizes = {path.name: (size := path.stat().st_size, size) for path in sorted(folder.state.glob("*.db"))}
        for log in (folder.transaction_log("gateway"), folder.audit_log("gateway")):
            sizes[log.name] = sum(map(len, read_log(log))), compressed_size(log)
        (log,) = (path for path in list_logs(cluster.config.commit_log("gateway")) if path.suffix == ".log")
        sizes["commit log"] = sum(map(len, read_log(log))), compressed_size(log)
    before, after = (sum(column) for column in zip(*sizes.values(), strict=True))
    sizes["**total**"] = before, after
    lines = [[name, *(f"{size / system.committed:,.0f}" for size in pair)] for name, pair in sizes.items()]
    click.echo(format_table(["bytes for each payment", "uncompressed", "compressed"], lines))
    verdict = judge(after / system.committed, _TARGET_BYTES, is_maximum=True)
    click.echo(f"\n{system.committed:,} payments. Target {verdict}.")


if __name__ == "__main__":
    main()
