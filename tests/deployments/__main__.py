"""Inspect and remove the rigs that DEPLOYMENT_RIG has kept running."""

import os

import click

from tests.deployments.rig import RIGS, Host, Rig

_NAMES = sorted(path.name for path in RIGS.glob("*"))
_rig_name = click.argument("name", type=click.Choice(_NAMES), metavar="RIG")
main = click.Group(help=__doc__)


@main.command("list")
def list_rigs() -> None:
    """List the rigs and their running hosts."""
    for rig in map(Rig, _NAMES):
        hosts = [Host(rig, int(path.name)) for path in sorted(rig.directory.glob("hosts/*"))]
        print(rig.name, *(host.name for host in hosts if host.is_up()))


@main.command()
@_rig_name
@click.argument("host", type=click.IntRange(1, 9))
@click.argument("script", default="bash")
def run(name: str, host: int, script: str) -> None:
    """Run a script on a host, or open a shell there."""
    command = Rig(name).command("run", host, "bash", "-c", script)
    os.execvp(command[0], command)


@main.command()
@_rig_name
def remove(name: str) -> None:
    """Kill a rig's hosts, and remove their files, namespaces and cgroups."""
    Rig(name).remove()


main()
