"""`cluster events`: what happened to the nodes."""

import click

from orchestrator.cli.options import long_folder_option, output_option
from orchestrator.config.paths import ClusterFolder
from orchestrator.ops.log_lines import Filter, read_last
from orchestrator.ops.log_view import choose_event_view
from orchestrator.supervisor.control import SupervisorNotRunning, fetch_supervisor, stream_command

_WITHIN_S = 5.0


@click.command()
@click.option("-f", "--follow", "is_followed", is_flag=True, help="Continue with new events, until Ctrl-C.")
@click.option(
    "-n", "count", default=50, show_default=True, type=click.IntRange(0, 1000), help="How many events to show."
)
@output_option
@long_folder_option
def events(*, is_followed: bool, count: int, output: str, folder: ClusterFolder) -> None:
    """Show what happened to the nodes: starts, exits and their reasons, restarts, hangs and chaos.

    \b
    Examples:
      cluster events
      cluster events -f
      cluster events -n 5 -o json
    """
    show = choose_event_view(output)
    request = {"do": "events", "count": count, "follow": is_followed}
    try:
        if is_followed:
            fetch_supervisor(folder.control_socket)  # the next event may take long, so look for a supervisor first
        for entry in stream_command(folder.control_socket, request, timeout_s=None if is_followed else _WITHIN_S):
            show(entry)
    except SupervisorNotRunning:
        if is_followed:
            raise
        lines = read_last(folder.logs, ["supervisor"], Filter(), count)
        for line in lines:
            show(line.fields)
        if count and not lines:
            click.echo("There are no events yet: `cluster up` starts the cluster.", err=True)
