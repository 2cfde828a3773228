"""``make bench-files``: the wall time and the peak memory of the shell's `pay-file`."""

import os
import time
from pathlib import Path

import click

from orchestrator.chaos.harness.cluster import ClusterSpec, TempCluster
from orchestrator.output.errors import CommandError
from tests.benchmarks import slices
from tests.support.payment_files import csv_file, pain001_file

_PAYEES = 100


def _measure(cluster: TempCluster, line: str) -> tuple[float, float]:
    """Return the seconds and the megabytes that a shell takes to run the line."""
    started_s, peak_kb = time.monotonic(), 0
    with cluster.spawn("shell", "-u", "payer", "-e", line, stdout=2) as shell:
        # The figure of getrusage would include the memory of this process, from before the exec.
        while not os.waitid(os.P_PID, shell.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT):
            _, found, rest = Path(f"/proc/{shell.pid}/status").read_text().partition("VmHWM:")
            peak_kb = int(rest.split()[0]) if found else peak_kb
            time.sleep(0.01)
    if shell.returncode:
        raise CommandError(f"{line} exited with {shell.returncode}")
    return time.monotonic() - started_s, peak_kb * 1024 / 1e6


@click.command(context_settings={"show_default": True})
@click.option("--payments", type=click.IntRange(1), default=100_000, help="The number in each file.")
@click.option("--scratch", type=click.Path(path_type=Path), default="/var/tmp", help="Where to put the cluster.")
def main(payments: int, scratch: Path) -> None:
    """Print the figures of a pain.001 and of a CSV, in Markdown."""
    balances = {"payer": str(payments)} | {f"payee-{number}": "0" for number in range(_PAYEES)}
    transfers = [(f"payee-{number % _PAYEES}@BANK02", "0.01") for number in range(payments)]
    with slices.errors_as_messages(), TempCluster(ClusterSpec(["BANK01", "BANK02"], balances), scratch) as cluster:
        (cluster.folder.root / "pay.xml").write_bytes(pain001_file("xml", "payer@BANK01", transfers))
        (cluster.folder.root / "pay.csv").write_bytes(csv_file("payer@BANK01", transfers))
        cluster.up()
        lines = {"pain.001": "pay-file pay.xml", "CSV": "pay-file pay.csv id csv --force"}
        figures = {name: _measure(cluster, line) for name, line in lines.items()}
        click.echo(slices.audit(cluster, 2 * payments), err=True)
    click.echo(f"| {payments:,} payments | seconds | peak MB of the shell |\n| --- | ---: | ---: |")
    for name, (seconds, megabytes) in figures.items():
        click.echo(f"| {name} | {seconds:.1f} | {megabytes:.0f} |")
    click.echo("\nThe goal for 100,000 payments is at most 15 s and 300 MB.")


if __name__ == "__main__":
    main()
