"""`cluster bench` and `cluster demo`: show how fast a cluster pays, and that a payment survives a crash."""

import json
import os
import sys
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path

import click

from interbank.names import fold_user
from orchestrator.cli.options import (
    FILE,
    Duration,
    folder_option,
    output_option,
    report_option,
    require_folder,
    require_password,
    scratch_option,
)
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.console import Progress, render_table
from orchestrator.output.errors import FAILED, OK, CommandError

_LOADS_HERE = ("one", "unary", "callers", "batch")
"""The loads that need only a user with two accounts."""
_LOADS_ON_POSTGRES = (*_LOADS_HERE, "hot-accounts")
_LOADS = (*_LOADS_ON_POSTGRES, "many-banks", "many-accounts", "history")
_UP_TIMEOUT_S = 30.0


@click.command(context_settings={"show_default": True})
@click.option("--load", "names", type=click.Choice(_LOADS), multiple=True, help="Only this load; may be repeated.")
@click.option("--for", "for_s", type=Duration(minimum_s=0.1), default="10s", help="How long to measure each load.")
@click.option("--callers", type=click.IntRange(1, 4000), default=64, help="Number of concurrent callers.")
@click.option(
    "--batch",
    "batches",
    type=click.IntRange(1, 1024),
    multiple=True,
    default=(64, 256, 1024),
    help="Payments per message; may be repeated.",
)
@click.option("--banks", type=click.IntRange(2, 200), default=30, help="Number of banks in many-banks.")
@click.option("--accounts", type=click.IntRange(1001, 10**7), default=100_000, help="Payees in many-accounts.")
@click.option(
    "--history",
    "histories",
    type=click.IntRange(1, 10**8),
    multiple=True,
    default=(200_000,),
    help="Number of earlier payments in history; may be repeated.",
)
@click.option("--postgres", "replicas", flag_value=1, type=int, help="Run each node on PostgreSQL.")
@click.option("--replicated", "replicas", flag_value=2, type=int, help="The same, with two replicas of each node.")
@click.option("--here", is_flag=True, help="Load the running cluster instead, between the accounts of one user.")
@click.option("-u", "--user", type=fold_user, default="alice", help="With --here: the user who pays.")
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
    replicas: int | None,
    here: bool,
    user: str,
    scratch: Path,
    report: Path | None,
    output: str,
    file: Path,
) -> None:
    """Measure throughput, latency and CPU cost, then audit all records.

    Each load gets a temporary cluster with the same durability and security as any other. If a cluster fails its
    audit, its folder is kept and named. The callers share the machine with the nodes, so their cost is shown as
    well. FSYNCS counts the database commits of all nodes, each of which is one fsync.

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
    The last three loads need SQLite. `-o wide` shows each replica, and the CPU time of PostgreSQL.
    With --here the user's password, or an API key with the scope pay, comes from CLUSTER_PASSWORD.
    \b
    Examples:
      cluster bench
      cluster bench --load unary --callers 16 --for 30s
      cluster bench --load batch --batch 1024 -o json
      cluster bench --replicated --load unary -o wide
      cluster bench --report bench
      CLUSTER_PASSWORD=alice123 cluster bench --here --load one
    """
    from orchestrator.chaos import bench as benchmark
    from orchestrator.chaos.harness.cluster import ClusterHandle

    names = names or (_LOADS_HERE if here else _LOADS_ON_POSTGRES if replicas else _LOADS)
    if replicas and (here or set(names) - set(_LOADS_ON_POSTGRES)):
        raise click.UsageError(
            f"--postgres and --replicated exclude --here, and all loads but {', '.join(_LOADS_ON_POSTGRES)}"
        )
    loads = [
        replace(load, replicas=replicas or 0)
        for load in benchmark.make_loads(callers, batches, banks, accounts, histories)
        if load.name in names
    ]
    existing, disk = None, scratch
    if here:
        if unsuitable := set(names) - set(_LOADS_HERE):
            raise click.BadParameter(f"{min(unsuitable)} needs its own cluster: omit --here")
        existing = ClusterHandle(require_folder(file), require_password(user))
        existing.require_payer(user)
        disk = existing.folder.state
    machine = benchmark.describe_machine(disk)
    if machine["file_system"] in ("tmpfs", "ramfs"):
        click.echo(f"{disk} is in memory, where an fsync costs nothing: on a disk, payments take longer", err=True)

    results: list[benchmark.BenchResult] = []
    try:
        with Progress(len(loads)) as progress:

            def show_stage(stage: str) -> None:
                progress.update(f"{loads[len(results)].title}: {stage}", len(results))

            for load in loads:
                show_stage("starting")
                with nullcontext(existing) if existing else benchmark.bench_cluster(load, scratch) as cluster:
                    results.append(benchmark.measure(cluster, load, for_s, show_stage, user if here else ""))
                    if findings := results[-1].findings:
                        raise CommandError(f"{load.title}: the audit failed: {'; '.join(findings)}")
    finally:
        if output == "json":
            click.echo(json.dumps(benchmark.results_to_json(results, machine)))
        elif results:
            lines = [*render_table(benchmark.summary_rows(results)), *benchmark.list_problems(results)]
            for result in results if output == "wide" else ():
                lines += ["", result.load.title, *render_table(benchmark.process_rows(result))]
            click.echo("\n".join(lines))
        if report is not None and results:
            click.echo(f"report: {benchmark.write_report(report, results, machine)}", err=True)


@click.command()
@output_option
@folder_option
def demo(*, output: str, folder: ClusterFolder) -> None:
    """Kill a bank between its vote and the decision, and watch the payment complete anyway.

    Starts the cluster if it is not up. A customer of the first bank in cluster.yaml pays a customer of the
    second. The first bank votes yes and is killed with -9 before the decision; it restarts, asks the gateway,
    and posts the payment. At the end the ledgers of all banks are added up. Takes some seconds; exits with 1 if
    any step fails. If the payer does not have the demo password, theirs is taken from CLUSTER_PASSWORD,
    which may also contain an API key with the scopes read and pay.

    If the gateway has replicas, its leader is killed instead, while the first bank holds the money. A follower
    takes over, and the payment completes exactly once.

    If a bank has `ledger: example`, its customer pays, and its ledger is killed between the two halves of the
    payment. At the end that ledger is reconciled with the bank's journal.

    \b
    Examples:
      cluster demo
    """
    from interbank import ClientError
    from orchestrator.chaos.demo import Demo, choose_accounts
    from orchestrator.chaos.harness.cluster import ClusterHandle
    from orchestrator.config.users import refuse_demo_passwords
    from orchestrator.ops.status import exit_code, print_status
    from orchestrator.supervisor.control import all_ready
    from orchestrator.supervisor.preflight import require_databases
    from orchestrator.supervisor.up import bring_up

    cluster = ClusterHandle(folder, os.environ.get("CLUSTER_PASSWORD", ""))
    accounts = choose_accounts(cluster.config)
    require_databases(cluster.config)
    refuse_demo_passwords(cluster.config)
    nodes, _ = bring_up(cluster.config, _UP_TIMEOUT_S)
    if not all_ready(nodes):
        code = exit_code(nodes)
        print_status(nodes, output, code)
        sys.exit(code)
    steps: list[str] = []
    failure = ""
    try:
        Demo(cluster, accounts, steps.append if output == "json" else click.echo).run()
    except (CommandError, ClientError) as error:
        failure = str(error)
        click.echo(f"FAILED: {failure}", err=True)
    if output == "json":
        click.echo(json.dumps({"steps": steps, "failure": failure}, ensure_ascii=False))
    sys.exit(FAILED if failure else OK)
