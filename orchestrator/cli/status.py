"""`cluster status`: a line for each node and a summary; the exit code is for scripts."""

import sys
import time

import click

from orchestrator.cli.options import folder_option, output_option
from orchestrator.config.paths import ClusterFolder
from orchestrator.ops.cluster_state import describe_nodes
from orchestrator.ops.status import exit_code
from orchestrator.ops.status_view import format_table, show_status
from orchestrator.supervisor.control import PROGRAM_CHANGED, has_program_changed

_EVERY_S = 1.0


@click.command()
@click.option("-w", "--watch", "is_watched", is_flag=True, help="Update every second, until Ctrl-C.")
@output_option
@folder_option
def status(*, is_watched: bool, output: str, folder: ClusterFolder) -> None:
    """Show every node: its state, health, resource usage, and any problem.

    A bank's net position is what the other banks owe it (+) or what it owes them (-). The last
    line says whether the books of all banks added up when the gateway last checked, some
    seconds ago, or why it cannot tell. A narrow terminal shows fewer columns; `-o wide` shows all.

    \b
    Exit code: 0 when all is well, else the sum of
      1  the gateway is down
      2  a bank is down
      4  a transaction has been in doubt for more than 10 s
      8  the books of all banks do not add up
     16  something needs an operator: see the lines marked !
    or 64 if the state could not be determined: stderr says why
    \b
    Examples:
      cluster status
      cluster status -w
      cluster status -o json | jq '.nodes[] | {name, health}'
    """
    if is_watched:
        _watch(folder, output)
    nodes = describe_nodes(folder)
    code = exit_code(nodes)
    show_status(nodes, output, code)
    if has_program_changed(folder.control_socket):
        click.echo(click.style(PROGRAM_CHANGED, fg="yellow"), err=True)
    sys.exit(code)


def _watch(folder: ClusterFolder, output: str) -> None:
    while True:
        nodes = describe_nodes(folder)
        if output == "json":
            show_status(nodes, output, exit_code(nodes))
        elif sys.stdout.isatty():
            lines = format_table(nodes, is_wide=output == "wide")
            # Cursor home, clear the rest of each line, then everything below: this avoids flicker.
            click.echo("\x1b[H" + "".join(f"{line}\x1b[K\n" for line in lines) + "\x1b[J", nl=False)
        else:
            click.echo("\n".join(format_table(nodes, is_wide=output == "wide")) + "\n")
        time.sleep(_EVERY_S)
