"""`cluster logs`: the logs of the nodes as one stream."""

import json
import re
import time
from collections.abc import Container
from pathlib import Path

import click

from interbank.names import is_bank_name
from orchestrator.cli.options import PAYMENT_ID, complete_node, long_folder_option, output_option
from orchestrator.config.paths import ClusterFolder
from orchestrator.ops.log_lines import Filter, LogLine, Tail, parse_since, read_last
from orchestrator.ops.log_view import show_line

_LOOK_EVERY_S = 0.2
_NOT_NODES = {"supervisor", "shell", "audit"}


def _compile(_: click.Context, __: click.Parameter, text: str | None) -> re.Pattern[str] | None:
    try:
        return re.compile(text) if text else None
    except re.error as error:
        raise click.BadParameter(f"{text!r} is not a regular expression: {error}") from None


def _read_since(_: click.Context, __: click.Parameter, text: str | None) -> str:
    try:
        return parse_since(text) if text else ""
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


@click.command()
@click.argument("nodes", shell_complete=complete_node, nargs=-1, metavar="[NODE...]")
@click.option("-f", "--follow", "is_followed", is_flag=True, help="Continue with new lines, until Ctrl-C.")
@click.option("-n", "count", default=50, show_default=True, type=click.IntRange(0), help="How many lines to show.")
@click.option("--since", callback=_read_since, metavar="TIME", help="Only newer lines: 90s, 5m, 2h, or a time.")
@click.option("--grep", "pattern", callback=_compile, metavar="RE", help="Only lines that match.")
@click.option("--payment", "payment_id", type=PAYMENT_ID, metavar="ID", help="Only lines about this payment.")
@output_option
@long_folder_option
def logs(
    *,
    nodes: tuple[str, ...],
    is_followed: bool,
    count: int,
    since: str,
    pattern: re.Pattern[str] | None,
    payment_id: str | None,
    output: str,
    folder: ClusterFolder,
) -> None:
    """Show the logs of all nodes, or of some, merged by time.

    \b
    Examples:
      cluster logs                        the last 50 lines of all nodes
      cluster logs HDFC -f                one bank, and what it writes from now on
      cluster logs --since 5m --grep DECLINED
      cluster logs --payment 01932c07-5a7b-7c3e-9d0a-0f3c5a1b2c3d -o json
    """
    nodes = nodes or tuple(_find_nodes(folder.logs))
    if not nodes:
        raise click.ClickException(f"there are no logs in {folder.logs} yet: `cluster up` starts the cluster")
    for node in nodes:
        _require_logs(folder, node)
    wanted = Filter(since, pattern, payment_id or "")
    show = _print_json if output == "json" else show_line
    tail = Tail(folder.logs, nodes)
    for line in read_last(folder.logs, nodes, wanted, count, tail.ends):
        show(line)
    while is_followed:
        for line in tail.read_new(wanted):
            show(line)
        time.sleep(_LOOK_EVERY_S)


def _find_nodes(logs: Path) -> list[str]:
    names = {path.stem for path in logs.glob("*.log")}
    return sorted(name for name in names if name == "gateway" or is_bank_name(name))


def _require_logs(folder: ClusterFolder, node: str) -> None:
    logs = folder.logs
    known = _find_nodes(logs)
    if not is_bank_name(node) and node not in (*known, "gateway", *_NOT_NODES):
        raise click.BadParameter(f"there is no node {node!r}; known nodes: {', '.join(known) or 'none yet'}")
    if not any((logs / f"{node}{suffix}").exists() for suffix in (".log", ".stderr")):
        if node in _find_elsewhere(folder):
            raise click.ClickException(f"{node} runs elsewhere; its logs are on that host")
        raise click.ClickException(
            f"{node} has no log in {logs}; was it ever started? nodes with logs: {', '.join(known) or 'none yet'}"
        )


def _find_elsewhere(folder: ClusterFolder) -> Container[str]:
    from nodes.common.errors import ConfigError
    from orchestrator.config.cluster_yaml import load_config

    try:
        return load_config(folder.config).remote_banks
    except ConfigError:
        return ()


def _print_json(line: LogLine) -> None:
    click.echo(json.dumps({"time": line.time, "node": line.node, **line.fields}, ensure_ascii=False))
