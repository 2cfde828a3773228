"""`cluster bench`: measures payments a second, their latency and cost, then audits all records."""

import json
from contextlib import nullcontext
from pathlib import Path

import click

from orchestrator.chaos.bench.loads import NAMES, NAMES_HERE, Sizes, choose_loads
from orchestrator.cli.options import (
    FILE,
    Duration,
    output_option,
    report_option,
    require_folder,
    require_password,
    scratch_option,
)
from orchestrator.output.console import Progress

_DEFAULT = Sizes()


@click.command()
@click.option(
    "--load", "names", type=click.Choice(NAMES), multiple=True, help="Run only this load; may be repeated."
)
@click.option(
    "--for",
    "for_s",
    type=Duration(minimum_s=0.1),
    default="10s",
    show_default=True,
    help="How long to measure each load.",
)
@click.option(
    "--callers",
    type=click.IntRange(1, 4000),
    default=_DEFAULT.callers,
    show_default=True,
    help="Number of concurrent callers.",
)
@click.option(
    "--batch", "batches", type=click.IntRange(1, 10_000), multiple=True, default=_DEFAULT.batches,
    show_default=True, help="Payments per message; may be repeated.",
)  # fmt: skip
@click.option(
    "--banks",
    type=click.IntRange(2, 99),
    default=_DEFAULT.banks,
    show_default=True,
    help="Number of banks in many-banks.",
)
@click.option(
    "--accounts", type=click.IntRange(1001, 10_000_000), default=_DEFAULT.accounts, show_default=True,
    help="Number of payees in many-accounts.",
)  # fmt: skip
@click.option(
    "--history", "histories", type=click.IntRange(1, 100_000_000), multiple=True, default=_DEFAULT.histories,
    show_default=True, help="Number of earlier payments in history; may be repeated.",
)  # fmt: skip
@click.option(
    "--here", is_flag=True, help="Load the running cluster instead, with payments between accounts of one user."
)
@click.option("-u", "--user", default="alice", show_default=True, help="With --here: the user who pays.")
@scratch_option
@report_option
@output_option
@click.option("-f", "--file", **{**FILE, "help": "With --here: the running cluster's configuration."})
def bench(
    *,
    names: tuple[str, ...],
    for_s: float,
    callers: int,
    batches: tuple[int, ...],
    banks: int,
    accounts: int,
    histories: tuple[int, ...],
    here: bool,
    user: str,
    scratch: Path,
    report: Path | None,
    output: str,
    file: Path,
) -> None:
    """Measure payments a second, their latency and their cost, then audit all records.

    Each load gets a new cluster, with the same durability and security as any other, which is removed
    afterwards. If a cluster fails its audit, its folder is kept and named. Callers and nodes share the
    machine, so the cost of the callers is shown as well. FSYNCS counts the committed transactions of all
    nodes, each of which is one fsync of a node's log.

    \b
    Loads (default: all):
      one           one caller, one payment at a time
      unary         --callers concurrent callers, each one payment at a time
      callers       twice as many, sharing one connection of the client library
      batch         4 callers, each one message of --batch payments at a time
      hot-accounts  the same, all from two users to two others
      many-banks    the same, between --banks banks
      many-accounts the same, to --accounts payees
      history       the same, with --history earlier payments on record
    \b
    With --here the user's password comes from CLUSTER_PASSWORD.
    \b
    Examples:
      cluster bench
      cluster bench --load unary --callers 16 --for 30s
      cluster bench --load batch --batch 1024 -o json
      cluster bench --report bench
      CLUSTER_PASSWORD=alice123 cluster bench --here --load one
    """
    from orchestrator.chaos.bench.machine import describe_machine, is_in_memory
    from orchestrator.chaos.bench.measuring import measure_all
    from orchestrator.chaos.bench.report import write_report
    from orchestrator.chaos.bench.target import find_running, scratch_target
    from orchestrator.chaos.bench.view import format_table, make_document

    sizes = Sizes(callers, batches, banks, accounts, histories)
    loads = choose_loads(names or (NAMES_HERE if here else NAMES), sizes)
    running, disk = None, scratch
    if here:
        if strays := set(names) - set(NAMES_HERE):
            raise click.BadParameter(f"{min(strays)} needs its own cluster: omit --here")
        folder = require_folder(file)
        running, disk = nullcontext(find_running(folder, user, require_password(user))), folder.state
    targets = [(load, running or scratch_target(load, scratch)) for load in loads]
    machine = describe_machine(disk)
    if is_in_memory(machine["file_system"]):
        click.echo(f"{disk} is in memory, where an fsync costs nothing: on a disk, payments take longer", err=True)
    results = []
    try:
        with Progress() as progress:
            for result in measure_all(targets, for_s, progress.update):
                progress.clear()
                results.append(result)
    finally:
        if output == "json":
            click.echo(json.dumps(make_document(results, machine)))
        elif results:
            click.echo("\n".join(format_table(results, is_wide=output == "wide")))
        if report is not None and results:
            click.echo(f"report: {write_report(report, results, machine)}", err=True)
