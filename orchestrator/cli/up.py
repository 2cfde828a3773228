"""`cluster up`: make what is missing, start the supervisor, wait until all nodes serve."""

import json
import os
import shlex
import sys
import time
from contextlib import suppress

import click

from nodes.common.failpoints import enable_failpoints
from nodes.common.parent_watch import parse_descriptor
from orchestrator.cli.options import DURATION, folder_option, output_option
from orchestrator.config.accounts import read_users
from orchestrator.config.config import ClusterConfig, advise_export, load
from orchestrator.config.folder import ClusterFolder
from orchestrator.ops.status import BANK_DOWN, GATEWAY_DOWN, exit_code, list_warnings
from orchestrator.ops.status_view import show_status
from orchestrator.output.console import Progress
from orchestrator.output.errors import CommandError
from orchestrator.output.formats import summarize_names
from orchestrator.supervisor.books_gone import require_books
from orchestrator.supervisor.control import Nodes, SupervisorNotRunning, ask, ask_nodes, ask_supervisor
from orchestrator.supervisor.lock import alone
from orchestrator.supervisor.plan import Plan
from orchestrator.supervisor.planning import make_plan
from orchestrator.supervisor.starting import (
    all_serve,
    is_answering,
    join_or_start,
    lines_before_end,
    require_ports,
    wait_for,
    wait_for_end,
)
from orchestrator.supervisor.version_check import REPLACED, is_replaced

_TAKEN_WITHIN_S = 0.5
"""The longest time that nodes take to notice changed files."""


def _require_open(_: click.Context, __: click.Parameter, descriptor: int | None) -> int | None:
    try:
        return None if descriptor is None else parse_descriptor(str(descriptor))
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


@click.command()
@folder_option
@click.option(
    "--foreground", is_flag=True, help="Stay in the foreground, show events, and stop all nodes on Ctrl-C."
)
@click.option(
    "--wait",
    "wait_s",
    type=DURATION,
    default="30s",
    show_default=True,
    help="How long to wait until all nodes serve.",
)
@click.option(
    "--dry-run",
    is_flag=True,
    help="Only show what would be started, or what is wrong with the configuration and users.",
)
# For a command that makes a cluster for itself: the cluster ends with this pipe.
@click.option("--lifeline-fd", type=int, callback=_require_open, hidden=True)
@output_option
def up(
    *, folder: ClusterFolder, foreground: bool, wait_s: float, dry_run: bool, lifeline_fd: int | None, output: str
) -> None:
    """Start the gateway and the banks, wait until all serve, and show them.

    First creates missing certificates and renews expiring ones. In a cluster that is already up, it does the
    same, opens accounts that are new in users.json, and starts banks that are new in cluster.yaml, while the
    other nodes keep running. It changes nothing else, but lists any other difference between cluster.yaml and
    the running nodes; `down` and `up` apply it.

    \b
    Exit code: that of `cluster status`, without unavailable banks that run elsewhere; also 1
    if nothing could be started.
    \b
    Examples:
      cluster up
      cluster up -f shop/cluster.yaml --wait 60s
      cluster up --foreground
    """
    config = load(folder.config)
    enable_failpoints(folder.crash_order("up") if config.is_test else None)
    require_books(folder)
    if dry_run:
        _require_startable(config)
        _show_plan(make_plan(config), output)
    elif foreground:
        _stay(config, wait_s, output, lifeline_fd)
    else:
        _start(config, wait_s, output, lifeline_fd)


def _require_startable(config: ClusterConfig) -> None:
    from orchestrator.supervisor.left_out import require_paid_banks

    read_users(config)
    require_paid_banks(config)


def _show_plan(plan: Plan, output: str) -> None:
    if output == "json":
        nodes = [{"name": each.name, "address": each.address, "command": each.command} for each in plan.launches]
        click.echo(json.dumps({"nodes": nodes}, indent=2))
        return
    for launch in plan.launches:
        click.echo(f"{launch.name} at {launch.address}: {shlex.join(launch.command) or 'runs elsewhere'}")


def bring_up(config: ClusterConfig, wait_s: float, lifeline_fd: int | None = None) -> tuple[Nodes, bool]:
    """Start or join the cluster; return its nodes, settled or as they are at the end, and whether it is new."""
    while not (
        is_new := join_or_start(
            config.folder.control_socket, lambda: _prepare(config), within_s=wait_s, lifeline_fd=lifeline_fd
        )
    ):
        # The cluster may be taken down just after it was joined: start it again, as if this call had come later.
        with suppress(SupervisorNotRunning):
            _refresh(config)
            break
    return _wait_until_settled(config.folder, wait_s), is_new


def _start(config: ClusterConfig, wait_s: float, output: str, lifeline_fd: int | None) -> None:
    nodes, is_new = bring_up(config, wait_s, lifeline_fd)
    code = _judge(nodes)
    show_status(nodes, output, code)
    _show_failures(nodes)
    _warn_of_drift(config, nodes)
    _tell_of_absent(nodes)
    if not _is_settled(nodes):
        advice = "see the lines marked !" if list_warnings(nodes) else "they are still starting"
        click.echo(f"Not all nodes serve after {wait_s:g} s; {advice}: cluster status -w", err=True)
    elif code and list_warnings(nodes):
        said = (
            "Not all nodes can serve"
            if code & (GATEWAY_DOWN | BANK_DOWN)
            else "All nodes serve, but something needs you"
        )
        click.echo(f"{said}; see the lines marked !", err=True)
    if code == 0:
        click.echo(_describe_next(is_new), err=True)
        _warn_of_test_profile(config.folder)
        _warn_of_demo_passwords(config)
    sys.exit(code)


def _judge(nodes: Nodes) -> int:
    """Return the exit code of `status`, ignoring unavailable banks on other hosts."""
    code = exit_code(nodes)
    is_all_here = all_serve([node for node in nodes if node["state"] != "ELSEWHERE"])
    return code & ~BANK_DOWN if is_all_here else code


def _stay(config: ClusterConfig, wait_s: float, output: str, lifeline_fd: int | None) -> None:
    # Imported only here: `up` in the background needs no event loop.
    from orchestrator.ops.log_view import choose_event_view
    from orchestrator.supervisor.daemon import supervise

    with alone(config.folder.state):
        wait_for_end(config.folder.control_socket, within_s=wait_s)
        if is_answering(config.folder.control_socket):
            raise CommandError("the cluster is already running in the background; `cluster down` stops it")
        plan = _prepare(config)
        require_ports(plan.launches, plan.links)
    supervise(plan, choose_event_view(output), lifeline_fd)


def _prepare(config: ClusterConfig) -> Plan:
    # Imported only here: joining a running cluster does not need it.
    from orchestrator.supervisor.preparing import prepare

    return prepare(config, lambda change: click.echo(change, err=True))


def _refresh(config: ClusterConfig) -> None:
    from orchestrator.supervisor.adding import add_banks, find_new_banks
    from orchestrator.supervisor.preparing import refresh

    folder = config.folder
    if is_replaced(folder.control_socket):
        # A node of a newer program could upgrade its file beside old nodes. The advice follows later.
        return
    with alone(folder.state):
        nodes = ask_nodes(folder.control_socket)
        running = {node["name"] for node in nodes}
        new = find_new_banks(config, nodes)
        changes = list(refresh(config))
        for node, what in changes:
            # A stopped bank takes no changes; it is reported later as not running.
            if node in running or node in new or node not in config.banks:
                click.echo(what, err=True)
        if new:
            add_banks(config, new)
            click.echo(f"added to the running cluster: {', '.join(new)}", err=True)
    if any(node in running for node, _ in changes):
        # Otherwise the status shown next would still describe the old files.
        time.sleep(_TAKEN_WITHIN_S + config.liveness.interval)
    for each in ask_nodes(folder.control_socket):
        if each["state"] == "FATAL":
            ask(folder.control_socket, {"do": "restart", "node": each["name"]})


def _wait_until_settled(folder: ClusterFolder, wait_s: float) -> Nodes:
    try:
        with Progress() as progress:
            return wait_for(
                folder.control_socket,
                _is_settled,
                within_s=wait_s,
                watch=lambda nodes: progress.update(_describe(nodes)),
            )
    except KeyboardInterrupt:
        click.echo(
            "The cluster is still starting: `cluster status -w` shows its progress, `cluster down` stops it.",
            err=True,
        )
        raise


def _is_settled(nodes: Nodes) -> bool:
    """Return whether waiting longer will change nothing.

    Without a gateway, or if the gateway refuses it, a bank comes up but never becomes ready. If nodes are
    being stopped, somebody is taking the cluster down, which shows when the supervisor ends.
    """
    ended = {node["name"] for node in nodes if node["state"] == "FATAL"}
    is_gateway_lost = any(node["role"] == "gateway" and node["name"] in ended for node in nodes)
    refused = {bank for node in nodes for bank in node["counters"].get("diverged_banks", ())}
    return all(
        node["is_ready"]
        or node["name"] in ended
        or node["state"] == "ELSEWHERE"
        or (node["state"] == "RUNNING" and (is_gateway_lost or node["name"] in refused))
        for node in nodes
    )


def _describe(nodes: Nodes) -> str:
    late = [node for node in nodes if not node["is_ready"] and node["state"] != "ELSEWHERE"]
    return "waiting for " + summarize_names([f"{node['name']} ({node['state']})" for node in late])


def _tell_of_absent(nodes: Nodes) -> None:
    for node in nodes:
        if node["state"] == "ELSEWHERE" and not node["is_answering"]:
            click.echo(f"{advise_export(node['name'])}, and start it there.", err=True)


def _show_failures(nodes: Nodes) -> None:
    for node in nodes:
        if node["state"] == "FATAL":
            click.echo(f"\n{node['name']} could not be started: {node['reason']}", err=True)
            click.echo(lines_before_end(node), err=True, nl=False)


def _warn_of_drift(config: ClusterConfig, nodes: Nodes) -> None:
    from orchestrator.ops.drift import find_changes

    replaced = [REPLACED] if is_replaced(config.folder.control_socket) else []
    for line in [*replaced, *find_changes(config, nodes)]:
        click.echo(click.style(line, fg="yellow"), err=True)


def _warn_of_test_profile(folder: ClusterFolder) -> None:
    # Ask the running cluster, since cluster.yaml may have changed. It may also have been stopped just now.
    with suppress(SupervisorNotRunning):
        if ask_supervisor(folder.control_socket)["is_test"]:
            text = "This cluster has `profile: test` and can be broken on purpose. Do not use it for real money."
            click.echo(click.style(text, fg="yellow"), err=True)


def _warn_of_demo_passwords(config: ClusterConfig) -> None:
    # Imported only here: checking a password takes time.
    from orchestrator.config.demo_passwords import find_demo_users

    names = find_demo_users(config)
    if names:
        shown = ", ".join(f"{name} / {name}123" for name in names)
        text = f"users.json has demo passwords: {shown}. Change them before any real use."
        click.echo(click.style(text, fg="yellow"), err=True)


def _describe_next(is_new: bool) -> str:
    first = "The cluster is up." if is_new else "The cluster is already up."
    # In a checkout the user called its start script, from whatever folder.
    home = os.environ.get("CLUSTER_HOME")
    name = shlex.quote(f"{min(os.path.relpath(home), home, key=len)}/cluster") if home else "cluster"
    return f"""{first} What to do next:
  {name} shell      log in, pay, see balances
  {name} status -w  watch the nodes
  {name} logs -f    watch the requests
  {name} down       stop everything"""
