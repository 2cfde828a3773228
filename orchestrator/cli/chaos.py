"""`cluster chaos kill|pause|resume|crash NODE`: break a node on purpose, and watch it recover.

The commands in `chaos_links` break the links between nodes.
"""

import click

from orchestrator.cli import chaos_links
from orchestrator.cli.chaos_crash import crash, points
from orchestrator.cli.chaos_matrix import matrix
from orchestrator.cli.chaos_run import run
from orchestrator.cli.options import DURATION, Group, complete_node, folder_option, output_option
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.console import print_result
from orchestrator.supervisor.control import send_command, stream_command

_SILENT_AFTER_S = 5.0


@click.group(cls=Group)
def chaos() -> None:
    """Break nodes, and the links between them, on purpose.

    \b
    Examples:
      cluster chaos kill HDFC           signal 9; the supervisor restarts it
      cluster chaos pause gateway       frozen until it counts as hung, then killed and restarted
      cluster chaos pause SBI --hold    frozen until it is resumed
      cluster chaos resume SBI
      cluster chaos crash gateway --at gateway.decision.before-dispatch
      cluster chaos cut 'HDFC->gateway' --for 20s     (links: in clusters with `profile: test`)
      cluster chaos run --for 60s --report report     a campaign in a new cluster, with a verdict
    """


@chaos.command()
@click.argument("node", shell_complete=complete_node)
@output_option
@folder_option
def kill(*, node: str, output: str, folder: ClusterFolder) -> None:
    """Kill NODE with signal 9; the supervisor restarts it.

    \b
    Examples:
      cluster chaos kill HDFC
    """
    send_command(folder.control_socket, {"do": "kill", "node": node})
    print_result(output, f"{node} was killed; see it come back with `cluster status -w`", node=node, done="killed")


@chaos.command()
@click.argument("node", shell_complete=complete_node)
@click.option("--hold", is_flag=True, help="Keep it frozen until `chaos resume`, even after it counts as hung.")
@click.option("--for", "for_s", type=DURATION, help="Thaw it after this time, or when this command ends.")
@output_option
@folder_option
def pause(*, node: str, hold: bool, for_s: float | None, output: str, folder: ClusterFolder) -> None:
    """Freeze NODE, like a machine that is swapping or a virtual machine that is being moved.

    \b
    Examples:
      cluster chaos pause gateway
      cluster chaos pause SBI --hold
      cluster chaos pause SBI --for 3s
    """
    if hold and for_s is not None:
        raise click.UsageError("give --hold or --for, not both")
    if for_s is not None:
        _pause_for(node, for_s, output, folder)
        return
    send_command(folder.control_socket, {"do": "pause", "node": node, "hold": hold})
    end = (
        f"`cluster chaos resume {node}` thaws it" if hold else "it will count as hung, and be killed and restarted"
    )
    print_result(output, f"{node} is frozen; {end}", node=node, done="paused", is_held=hold)


@chaos.command()
@click.argument("node", shell_complete=complete_node)
@output_option
@folder_option
def resume(*, node: str, output: str, folder: ClusterFolder) -> None:
    """Thaw NODE after a pause.

    \b
    Examples:
      cluster chaos resume SBI
    """
    if send_command(folder.control_socket, {"do": "resume", "node": node})["done"]:
        print_result(output, f"{node} continues", node=node, done="resumed")
    else:
        print_result(output, f"{node} was not frozen", node=node, done="nothing")


def _pause_for(node: str, for_s: float, output: str, folder: ClusterFolder) -> None:
    is_told = False
    for _ in stream_command(
        folder.control_socket, {"do": "pause", "node": node, "for_s": for_s}, timeout_s=_SILENT_AFTER_S
    ):
        if not is_told:
            said = f"{node} is frozen for {for_s:g} s; Ctrl-C thaws it"
            print_result(output, said, node=node, done="paused", for_s=for_s)
        is_told = True
    print_result(output, f"{node} continues", node=node, done="resumed")


for _command in (crash, matrix, points, run, *chaos_links.COMMANDS):
    chaos.add_command(_command)
