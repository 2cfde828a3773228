"""`cluster restart`: stop a node in order and start it again; or all nodes, one after another."""

from collections.abc import Set

import click

from orchestrator.cli.options import DURATION, complete_node, folder_option, output_option
from orchestrator.config.accounts import read_users
from orchestrator.config.config import load
from orchestrator.config.folder import ClusterFolder
from orchestrator.output.console import Progress, print_result
from orchestrator.supervisor.control import Node, Nodes, ask, ask_nodes
from orchestrator.supervisor.starting import lines_before_end, wait_for
from orchestrator.supervisor.version_check import REPLACED, is_replaced


@click.command()
@click.argument("node", shell_complete=complete_node, required=False)
@click.option("--rolling", is_flag=True, help="Restart all nodes, each once the previous one serves.")
@click.option(
    "--wait", "wait_s", type=DURATION, default="30s", show_default=True, help="How long to wait for each node."
)
@output_option
@folder_option
def restart(*, node: str | None, rolling: bool, wait_s: float, output: str, folder: ClusterFolder) -> None:
    """Stop NODE in order, start it again, and wait until it serves. This also starts a FATAL node.

    \b
    Examples:
      cluster restart HDFC
      cluster restart --rolling
    """
    if (node is not None) == rolling:
        raise click.UsageError("name one node, or give --rolling for all of them")
    if is_replaced(folder.control_socket):
        raise click.ClickException(REPLACED)
    if node in (None, "gateway"):
        read_users(load(folder.config))  # with a mistake in them the gateway would stop and not start again
    nodes = ask_nodes(folder.control_socket)
    starts = {each["name"]: each["starts"] for each in nodes}
    # The banks first: without the gateway every payment fails, without a bank only that bank's payments.
    here = [each["name"] for each in nodes if each["state"] != "ELSEWHERE"]
    for name in [node] if node is not None else list(reversed(here)):
        found = _restart_one(folder, name, starts.get(name, 0), wait_s)
        print_result(output, f"{name} was restarted (process {found['pid']})", node=name, pid=found["pid"])
    # A bank that has lost its gateway serves again only once it has reached the new one.
    served = _ready(nodes)
    now = wait_for(folder.control_socket, lambda now: not _find_lost(now, served), within_s=wait_s)
    if lost := _find_lost(now, served):
        raise click.ClickException(
            f"served before the restart, but not again within {wait_s:g} s: {', '.join(lost)}"
        )


def _find_lost(nodes: Nodes, served: Set[str]) -> list[str]:
    lost = served - _ready(nodes)
    return [f"{node['name']} ({node['reason']})" for node in nodes if node["name"] in lost]


def _ready(nodes: Nodes) -> Set[str]:
    return {node["name"] for node in nodes if node["is_ready"]}


def _restart_one(folder: ClusterFolder, name: str, starts: int, wait_s: float) -> Node:
    ask(folder.control_socket, {"do": "restart", "node": name})

    def find(nodes: Nodes) -> Node:
        return next(node for node in nodes if node["name"] == name)

    def is_settled(nodes: Nodes) -> bool:
        node = find(nodes)
        return bool(node["starts"] > starts and (node["is_ready"] or node["state"] == "FATAL"))

    with Progress() as progress:

        def watch(nodes: Nodes) -> None:
            node = find(nodes)
            progress.update(f"waiting for {name} ({node['state']}): {node['reason']}".removesuffix(": "))

        found = find(wait_for(folder.control_socket, is_settled, within_s=wait_s, watch=watch))
    if not found["is_ready"]:
        click.echo(lines_before_end(found), err=True, nl=False)
        why = f": {found['reason']}" if found["reason"] else ""
        raise click.ClickException(f"{name} is {found['state']}, not serving{why}")
    return found
