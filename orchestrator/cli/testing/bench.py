"""`cluster bench` and `cluster demo`: measure performance, and show that a payment survives a crash."""

import json
import os
import sys
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path

import click

from interbank.names import fold_user
from nodes.common.errors import CommandError
from nodes.common.progress import Progress
from nodes.common.waiting import TIMEOUT_S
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
from orchestrator.output.console import render_table
from orchestrator.output.errors import FAILED, OK
lazy from interbank import ClientError
lazy from nodes.control.client import all_ready
lazy from orchestrator.admin.monitoring.status import exit_code, print_status
lazy from orchestrator.admin.registry.demo_passwords import require_safeguards
lazy from orchestrator.lab.bench import run as benchmark
lazy from orchestrator.lab.demo import Demo, choose_accounts
lazy from orchestrator.lab.harness.cluster import ClusterHandle
lazy from orchestrator.supervisor.lifecycle.preflight import require_databases
lazy from orchestrator.supervisor.lifecycle.up import bring_up

_LOADS_HERE = ("one", "unary", "callers", "batch")
"""The loads that need only a user with two accounts."""
_LOADS_ON_POSTGRES = (
    *_LOADS_HERE,
    "hot-accounts",
    "checkout",
    "stall",
    "waiting-pages",
    "crowd",
    "crowd-one-address",
)
_LOADS = (*_LOADS_ON_POSTGRES, "many-banks", "many-accounts", "history")


@click.command(context_settings={"show_default": True})
@click.option(
    "--load",
    "names",
    type=click.Choice(_LOADS),
    multiple=True,
    help="Run only this workload. Repeat this option to run several. By default, every workload that the other"
    " options allow is run.",
)
@click.option(
    "--for", "for_s", type=Duration(minimum_s=0.1), default="10s", help="How long to measure each workload."
)
@click.option(
    "--callers",
    type=click.IntRange(1, 4000),
    default=64,
    help="The number of concurrent callers in the `unary` workload. The `callers` workload uses twice as many.",
)
@click.option(
    "--batch",
    "batches",
    type=click.IntRange(1, 1024),
    multiple=True,
    default=(64, 256, 1024),
    help="The number of payments in each message of the `batch` workload. Repeat this option to measure several"
    " batch sizes.",
)
@click.option(
    "--banks", type=click.IntRange(2, 200), default=30, help="The number of banks in the `many-banks` workload."
)
@click.option(
    "--accounts",
    type=click.IntRange(1001, 10**7),
    default=100_000,
    help="The number of payee accounts in the `many-accounts` workload.",
)
@click.option(
    "--history",
    "histories",
    type=click.IntRange(1, 10**8),
    multiple=True,
    default=(200_000,),
    help="The number of payments already on record when the `history` workload starts. Repeat this option to"
    " measure several sizes.",
)
@click.option(
    "--customers",
    type=click.IntRange(1, 4000),
    default=300,
    help="The number of customers in the `crowd` and `crowd-one-address` workloads.",
)
@click.option("--passkeys", is_flag=True, help="Use passkeys instead of passwords in the checkout workloads.")
@click.option(
    "--postgres",
    "replicas",
    flag_value=1,
    type=int,
    help="Store each node's data in PostgreSQL instead of SQLite.",
)
@click.option(
    "--replicated",
    "replicas",
    flag_value=2,
    type=int,
    help="Run two replicas of each node, and store their data in PostgreSQL.",
)
@click.option(
    "--here",
    is_flag=True,
    help="Measure your running cluster instead of a temporary cluster. The benchmark makes payments between the"
    " accounts of one user.",
)
@click.option(
    "-u",
    "--user",
    type=fold_user,
    metavar="USER",
    default="alice",
    help="The user who makes the payments when you pass `--here`.",
)
@scratch_option
@report_option
@output_option
@click.option(
    "-f",
    "--file",
    **{**FILE, "help": "The configuration file of the running cluster to use when you pass `--here`."},
)
def bench(
    *,
    names: tuple[str, ...],
    for_s: float,
    callers: int,
    batches: tuple[int, ...],
    banks: int,
    accounts: int,
    histories: tuple[int, ...],
    customers: int,
    passkeys: bool,
    replicas: int | None,
    here: bool,
    user: str,
    scratch: Path,
    report: Path | None,
    output: str,
    file: Path,
) -> None:
    """Measure throughput, latency and CPU cost under several workloads.

    Each workload runs on its own temporary cluster, which has the same durability and security settings as any
    other cluster. The cluster's records are audited afterwards. If the audit fails, the cluster's directory is
    kept and its path is printed.

    The callers that generate the load run on the same machine as the nodes, so the results also show the callers'
    CPU cost. The FSYNCS column counts the database commits of all nodes, each of which takes one fsync. `-o wide`
    also shows each replica, and the CPU time of PostgreSQL.

    \b
    Workloads:
      one            One caller sends one payment at a time.
      unary          Concurrent callers each send one payment at a time.
      callers        Twice as many callers share one client library connection.
      batch          Four callers each send one batch of payments at a time.
      hot-accounts   Like batch, but all payments go from two users to two others.
      many-banks     Like batch, but between many banks.
      many-accounts  Like batch, but to many different payees.
      history        Like batch, but with many earlier payments on record.

    \b
    Workloads of whole checkouts, through the HTTP API and the approval page:
      checkout           16 customers at a time open a link, log in and pay.
      stall              16 returning customers pay a printed code with passkeys.
      waiting-pages      Like checkout, beside 500 open pages that nobody pays.
      crowd              Many customers arrive together, and each pays once.
      crowd-one-address  Like crowd, but all customers share one IP address.

    The `many-banks`, `many-accounts` and `history` workloads run only on SQLite. With `--here`, set
    CLUSTER_PASSWORD to the user's password, or to an API key with the scope `pay`.

    \b
    Examples:
      cluster bench
      cluster bench --load unary --callers 16 --for 30s
      cluster bench --load batch --batch 1024 -o json
      cluster bench --replicated --load unary -o wide
      cluster bench --report bench
      CLUSTER_PASSWORD=alice123 cluster bench --here --load one
    """
    names = names or (_LOADS_HERE if here else _LOADS_ON_POSTGRES if replicas else _LOADS)
    if replicas and (here or set(names) - set(_LOADS_ON_POSTGRES)):
        raise click.UsageError(
            "--postgres and --replicated cannot be combined with --here, and support only these loads:"
            f" {', '.join(_LOADS_ON_POSTGRES)}"
        )
    loads = [
        replace(load, replicas=replicas or 0)
        for load in benchmark.make_loads(callers, batches, banks, accounts, histories)
        + benchmark.make_checkout_loads(customers, uses_passkeys=passkeys)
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
        with Progress(total=len(loads)) as progress:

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
            lines = [*render_table(benchmark.summary_rows(results)), *benchmark.describe_checkouts(results)]
            lines += benchmark.list_problems(results)
            for result in results if output == "wide" else ():
                lines += ["", result.load.title, *render_table(benchmark.process_rows(result))]
            click.echo("\n".join(lines))
        if report is not None and results:
            click.echo(f"report: {benchmark.write_report(report, results, machine)}", err=True)


@click.command()
@output_option
@folder_option
def demo(*, output: str, folder: ClusterFolder) -> None:
    """Kill a bank in the middle of a payment, and watch the payment complete anyway.

    The command starts the cluster if it is not running. A customer of the first bank in cluster.yaml then pays a
    customer of the second bank. The first bank votes to accept the payment, and is killed with SIGKILL before it
    learns the gateway's decision. It restarts, asks the gateway for the decision, and posts the payment.

    The customer then pays three banks in one payment group. One bank is killed after its vote, and all three legs
    commit. In a second group, a bank votes no, and nobody is paid. Finally, the command adds up the ledgers of all
    banks to show that no money was created or lost.

    If the gateway has replicas, the demo kills the gateway's leader instead, while the first bank is holding the
    money. A follower takes over, and the payment completes exactly once.

    If a bank has `ledger: example` in cluster.yaml, one of its customers pays, and the demo kills the example
    ledger halfway through the payment. Afterwards, that ledger is reconciled with the bank's journal.

    If you have changed the payer's demo password, set CLUSTER_PASSWORD to the new password, or to an API key with
    the scopes `read` and `pay`.

    The demo takes a few seconds, and waits longer on a slow machine. The exit code is 1 if any step fails or stops
    making progress.

    \b
    Examples:
      cluster demo
    """
    cluster = ClusterHandle(folder, os.environ.get("CLUSTER_PASSWORD", ""))
    accounts = choose_accounts(cluster.config)
    require_databases(cluster.config)
    require_safeguards(cluster.config)
    nodes, _ = bring_up(cluster.config, TIMEOUT_S)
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
