"""`cluster chaos crash NODE --at POINT` and `cluster chaos points`: crash a process at an exact point."""

import json
import sys
from fnmatch import fnmatchcase

import click

from orchestrator.cli.options import DURATION, complete_node, folder_option, output_option
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.console import print_result
from orchestrator.output.errors import FAILED


@click.command()
@click.argument("node", shell_complete=complete_node)
@click.option(
    "--at", "point", required=True, metavar="POINT", help="The crash point; `cluster chaos points` lists all."
)
@click.option(
    "--action",
    type=click.Choice(["kill", "kill-twice", "raise", "sleep", "full", "io-error", "commit-then-error"]),
    default="kill",
    show_default=True,
    help="What happens there; kill-twice is for points of a node's start, the last three for a store's writes.",
)
@click.option(
    "--hit", type=click.IntRange(1), default=1, show_default=True, help="Crash the Nth time that it is reached."
)
@click.option(
    "--sleep", "sleep_s", type=DURATION, default="2s", show_default=True, help="How long `--action sleep` lasts."
)
@click.option(
    "--wait", "wait_s", type=DURATION, default="30s", show_default=True, help="How long to wait for the crash."
)
@output_option
@folder_option
def crash(
    *,
    node: str,
    point: str,
    action: str,
    hit: int,
    sleep_s: float,
    wait_s: float,
    output: str,
    folder: ClusterFolder,
) -> None:
    """Crash NODE when it reaches POINT, and report how long it takes to serve again.

    NODE is the program to crash: the gateway, a bank, supervisor, shell, up or down. The cluster must have
    `profile: test` in cluster.yaml. The crash happens once; if it has not happened within --wait, it is
    cancelled. Exits with 1 if the crash did not happen or the node does not serve again.

    \b
    Examples:
      cluster chaos crash gateway --at gateway.decision.before-dispatch
      cluster chaos crash HDFC --at bank.hold.before-commit --action full
      cluster chaos crash SBI --at bank.vote.before-send --action sleep --sleep 5s --hit 3
    """
    from orchestrator.chaos.crashing import Crash, Crashing, find_point
    from orchestrator.config.cluster_yaml import load_config

    config = load_config(folder.config)
    wanted = Crash(node, find_point(point), action, hit, sleep_s)
    crashing = Crashing(config)
    crashing.demand(wanted)
    click.echo(
        f"{node} will crash when it reaches {point}, which happens when {wanted.point.provoked_by}", err=True
    )
    found = crashing.run(wanted, within_s=wait_s)
    print_result(
        output,
        found.said,
        node=node,
        point=point,
        action=action,
        is_hit=found.is_hit,
        recovered_after_s=found.recovered_after_s,
    )
    sys.exit(0 if found.is_well else FAILED)


@click.command()
@click.option("--match", "pattern", default="*", metavar="GLOB", help="Only points whose names match.")
@output_option
def points(*, pattern: str, output: str) -> None:
    """List the crash points, which lie between any two steps that have an effect on disk or on another process.

    \b
    Examples:
      cluster chaos points
      cluster chaos points --match "bank.*" -o wide
    """
    from orchestrator.chaos.crash_registry import POINTS
    from orchestrator.output.console import render_table

    found = [point for point in POINTS if fnmatchcase(point.name, pattern)]
    if not found:
        raise click.ClickException(f"no crash point matches {pattern!r}; `cluster chaos points` lists all")
    if output == "json":
        keys = ("name", "description", "provoked_by", "actions")
        click.echo(json.dumps([{key: getattr(point, key) for key in keys} for point in found], indent=2))
        return
    rows = [("POINT", "STATE AT THIS POINT", *(("REACHED WHEN",) if output == "wide" else ()))]
    rows += [
        (point.name, point.description, *((point.provoked_by,) if output == "wide" else ())) for point in found
    ]
    for line in render_table(rows):
        click.echo(line)
