"""`cluster down`: stop every node, then the supervisor; with --wipe, remove what the cluster made."""

import shutil
import sys
from contextlib import nullcontext, suppress
from typing import TYPE_CHECKING

import click

from nodes.common.failpoints import enable_failpoints, failpoint
from orchestrator.cli.options import folder_option, output_option, require_here
from orchestrator.config.folder import ClusterFolder
from orchestrator.output.console import Progress, print_result
from orchestrator.output.formats import summarize_names
from orchestrator.supervisor.control import Nodes
from orchestrator.supervisor.lock import alone
from orchestrator.supervisor.stopping import stop_cluster

if TYPE_CHECKING:
    from orchestrator.config.config import ClusterConfig


@click.command()
@click.option("--wipe", is_flag=True, help="Also delete the books, certificates and logs, after asking.")
@click.option("--yes", is_flag=True, help="Do not ask.")
@output_option
@folder_option
@click.pass_context
def down(ctx: click.Context, *, wipe: bool, yes: bool, output: str, folder: ClusterFolder) -> None:
    """Stop the gateway, then the banks, then the supervisor, within ten seconds.

    \b
    Examples:
      cluster down
      cluster down --wipe         also remove the books, the certificates and the logs
    """
    if wipe and yes:
        # Without --yes, the question names the folder.
        require_here(ctx, folder, "to delete")
    elif wipe and not _is_meant(folder):
        raise click.ClickException("nothing was stopped or deleted")
    config = _find_config(folder)
    enable_failpoints(folder.crash_order("down") if config is not None and config.is_test else None)
    # Held until the files are gone, so that no cluster started in between is wiped while it runs.
    with alone(folder.state) if wipe else nullcontext():
        was_up = _stop(folder)
        failpoint("down.stopped")
        if wipe:
            _wipe(folder)
    said = "The cluster is down." if was_up else "The cluster was not up."
    if wipe:
        said += f"\nAll books, certificates and logs in {folder.root} are deleted."
    for name in config.elsewhere if config is not None else ():
        end = "delete its books there, since this cluster no longer exists" if wipe else "it was not stopped there"
        said += f"\n{name} runs elsewhere: {end}."
    print_result(output, said, was_up=was_up, is_wiped=wipe)


def _is_meant(folder: ClusterFolder) -> bool:
    try:
        return click.confirm(f"Permanently delete all books, certificates and logs in {folder.root}?", err=True)
    except click.Abort:
        if sys.stdin.isatty():
            raise
        raise click.ClickException("nobody answered; --yes deletes without a question") from None


def _stop(folder: ClusterFolder) -> bool:
    try:
        with Progress() as progress:
            return stop_cluster(folder.control_socket, watch=lambda nodes: progress.update(_describe(nodes)))
    except KeyboardInterrupt:
        click.echo("The cluster is still going down: `cluster up` starts it again.", err=True)
        raise


def _describe(nodes: Nodes) -> str:
    left = [node["name"] for node in nodes if node["state"] == "STOPPING"]
    return f"waiting for {summarize_names(left) or 'the supervisor'} to end"


def _find_config(folder: ClusterFolder) -> "ClusterConfig | None":
    from orchestrator.config.config import ConfigMistaken, load

    # A cluster with a broken configuration can still be stopped.
    with suppress(ConfigMistaken):
        return load(folder.config)
    return None


def _wipe(folder: ClusterFolder) -> None:
    folders = folder.certs, folder.logs, folder.state
    for each in folders:
        # Only its contents: the folder may be a mount point or a link to another disk, and then stays.
        for path in [path for path in each.glob("*") if path.suffix != ".lock"]:
            if path.is_dir() and not path.is_symlink():
                shutil.rmtree(path)
            else:
                path.unlink(missing_ok=True)
        failpoint("down.half-wiped")
    # The locks go last: whoever waits for one starts a new cluster here as soon as it is gone.
    for each in folders:
        shutil.rmtree(each, ignore_errors=True)
