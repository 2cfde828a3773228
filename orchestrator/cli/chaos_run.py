"""`cluster chaos run`: break a cluster under load by a seeded schedule, and judge it by its files."""

import json
import random
import sys
from pathlib import Path
from typing import TYPE_CHECKING

import click

from orchestrator.cli.options import (
    FILE,
    Duration,
    output_option,
    report_option,
    require_folder,
    require_password,
    scratch_option,
)
from orchestrator.config.cluster_yaml import ClusterConfig, load_config
from orchestrator.output.errors import FAILED, OK
from orchestrator.output.formats import pluralize

if TYPE_CHECKING:
    from orchestrator.chaos.run.campaign import Result
    from orchestrator.chaos.run.schedule import Schedule

_BANKS = ("HDFC", "ICICI", "SBI")
_NOT_HERE = "kill-client"
"""A fault that is not possible in a running cluster, since none of its clients belongs to the campaign."""


@click.command()
@click.argument("schedule_file", metavar="[FILE]", required=False, type=click.Path(path_type=Path, exists=True))
@click.option(
    "--for",
    "for_s",
    type=Duration(minimum_s=3.0),
    default="60s",
    show_default=True,
    help="How long to inject faults.",
)
@click.option("--seed", type=click.IntRange(0), help="Seed of the schedule.  [default: random, and printed]")
@click.option(
    "--every",
    "every_s",
    type=Duration(minimum_s=0.1),
    default="3s",
    show_default=True,
    help="Average time between faults.",
)
@click.option("--only", "kinds", multiple=True, metavar="KIND", help="Only this kind of fault; may be repeated.")
@report_option
@click.option("--here", is_flag=True, help="Break the running test cluster instead, while one user pays.")
@click.option("-u", "--user", default="alice", show_default=True, help="With --here: the user who pays.")
@scratch_option
@output_option
@click.option("-f", "--file", **{**FILE, "help": "With --here: the running cluster's configuration."})
def run(
    *,
    schedule_file: Path | None,
    for_s: float,
    seed: int | None,
    every_s: float,
    kinds: tuple[str, ...],
    report: Path | None,
    here: bool,
    user: str,
    scratch: Path,
    output: str,
    file: Path,
) -> None:
    """Break a test cluster by a seeded schedule while clients pay, then judge it by its database files.

    Starts a scratch cluster whose clients pay each other, spend from one account concurrently, reuse
    payment ids, read their own writes, and pay from outboxes. Nodes, clients and the supervisor are killed,
    frozen, restarted or run out of disk space; links are cut, slowed or reset. Then everything is healed,
    and every outcome that a client was told must be in the files. With FILE, the schedule from an earlier
    report, the same faults are repeated.

    --report writes a page with charts, JUnit, the histories, and the schedule.

    With --here the campaign breaks the running cluster instead. It must be a test cluster whose records
    agree. One of its users pays between their own accounts; their password comes from CLUSTER_PASSWORD. The
    cluster is stopped to be judged, and started again.

    \b
    Kinds of faults: kill restart pause disk-full cut partition delay drop reset kill-all
      kill-client kill-supervisor
    \b
    Exit code: 0 if every check passes, 1 if any fails (the cluster's folder is kept).
    \b
    Examples:
      cluster chaos run --for 60s --report chaos-report
      cluster chaos run --seed 7 --for 2m --only kill --only partition
      cluster chaos run chaos-report/schedule.json
      CLUSTER_PASSWORD=alice123 cluster chaos run --here --for 30s
    """
    config = load_config(require_folder(file).config) if here else None
    plan = _read_plan(schedule_file, config) if schedule_file else _draw_plan(config, seed, for_s, every_s, kinds)
    # Imported only now, since they load slowly: mistakes in the arguments are reported at once.
    from orchestrator.chaos.harness.scratch import scratch_folder
    from orchestrator.chaos.run.campaign import Campaign
    from orchestrator.chaos.run.report import make_verdict, write_report
    from orchestrator.chaos.run.stage import set_up, take_over

    found = take_over(require_folder(file), user, require_password(user)) if here else None
    click.echo(f"seed {plan.seed}, {plan.for_s:g} s, {pluralize(len(plan.steps), 'fault')}", err=True)
    with scratch_folder(scratch, "chaos") as folder:
        stage = found or set_up(folder, plan.banks)
        try:
            result = Campaign(plan, stage, folder.root, lambda line: click.echo(line, err=True)).run()
        finally:
            if here:
                stage.cluster.up()
        if report is not None:
            write_report(result, report)
        if not result.is_passed:
            folder.keep()
    if output == "json":
        click.echo(json.dumps(make_verdict(result), indent=2))
    else:
        _show(result)
    if report is not None:
        click.echo(f"report: {report / 'index.html'}", err=True)
    if not result.is_passed:
        kept = "the histories are" if here else "the cluster's folder is"
        click.echo(f"{kept} kept: {folder.root}", err=True)
    sys.exit(OK if result.is_passed else FAILED)


def _read_plan(file: Path, here: ClusterConfig | None) -> "Schedule":
    from orchestrator.chaos.run import schedule

    plan = schedule.read(file.read_bytes())
    if here and (set(plan.banks) != set(here.banks) or any(step.kind == _NOT_HERE for step in plan.steps)):
        raise click.BadParameter(f"{file} does not fit --here: it is for other banks, or has {_NOT_HERE}")
    return plan


def _draw_plan(
    here: ClusterConfig | None, seed: int | None, for_s: float, every_s: float, kinds: tuple[str, ...]
) -> "Schedule":
    from orchestrator.chaos.run import schedule

    if here:
        kinds = kinds or tuple(kind for kind in schedule.KINDS if kind != _NOT_HERE)
        if _NOT_HERE in kinds:
            raise click.BadParameter(f"{_NOT_HERE} needs the campaign's own clients: omit --here")
    strangers = set(kinds) - set(schedule.KINDS)
    if strangers:
        raise click.BadParameter(
            f"there is no kind of fault {min(strangers)!r}; known kinds: {', '.join(schedule.KINDS)}"
        )
    seed = random.randrange(10**6) if seed is None else seed  # noqa: S311 - which one is no secret
    banks = tuple(here.banks) if here else _BANKS
    return schedule.draw(seed, for_s, banks, kinds=kinds or schedule.KINDS, every_s=every_s)


def _show(result: "Result") -> None:
    figures = result.figures
    width = max(len(check.claim) for check in result.checks)
    for check in result.checks:
        word = click.style("ok", fg="green") if check.is_passed else click.style("FAILED", fg="red")
        click.echo(f"{check.claim:<{width}}  {check.examined:>8,}  {word}")
        for finding in check.findings:
            click.echo(f"    {finding}")
    for deed in result.deeds:
        if deed.failure:
            click.echo(f"at {deed.began_s:.1f} s, {deed.step} could not be injected: {deed.failure}")
    undone = f", {figures.undone} could not be injected" if figures.undone else ""
    click.echo(
        f"{figures.acknowledged:,} payments acknowledged, {figures.committed:,} committed; "
        f"{figures.settled:,} were unknown for a while; "
        f"{pluralize(sum(figures.deeds.values()), 'fault')}{undone}"
    )
    if recovery := figures.recovery_s:
        click.echo(
            f"recovery after a kill, with nothing else broken: median {recovery[len(recovery) // 2]:.2f} s, "
            f"maximum {recovery[-1]:.2f} s ({pluralize(len(recovery), 'kill')})"
        )
    click.echo(click.style("PASSED", fg="green") if result.is_passed else click.style("FAILED", fg="red"))
