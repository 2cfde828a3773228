"""The command `ship`."""

from pathlib import Path

import click

from nodes.common.errors import CommandError
from orchestrator.cli.options import by_option, folder_option, lifeline_option, output_option
from orchestrator.config.paths import ClusterFolder, require_certificates
from orchestrator.output.console import print_result
from orchestrator.output.errors import sigterm_as_ctrl_c
lazy from orchestrator.admin.storage.recovery_risks import check_copies
lazy from orchestrator.backup import ship as shipping
lazy from orchestrator.config.cluster_yaml import load_config
lazy from orchestrator.deploy.processes import BACKUPS_PATH, COMMIT_LOG_PATH


@click.command()
@click.option("--init", is_flag=True, help="Create a new repository in place of one that is lost for good.")
@click.option(
    "--take-over",
    is_flag=True,
    help="Use a repository to which another cluster directory shipped last. That cluster then stops shipping."
    " The command refuses if the repository has records that this cluster lacks.",
)
@click.option(
    "--release-payouts",
    is_flag=True,
    help="If the repository cannot be reached or written, let the sealed payout runs be downloaded without it."
    " First make sure that the server has not been restored from a snapshot, and that the real bank has none of"
    " their transfers.",
)
@by_option
@click.option(
    "--compare-only",
    is_flag=True,
    help="Compare the repository with the database of the running gateway, as every start does, and ship nothing.",
)
@click.option(
    "--check", is_flag=True, help="Read and check all data in the repository, instead of the daily share."
)
@click.option("-q", "--quiet", is_flag=True, help="Print only errors.")
@lifeline_option
@output_option
@folder_option
def ship(
    *,
    init: bool,
    take_over: bool,
    release_payouts: bool,
    actor: str,
    compare_only: bool,
    check: bool,
    quiet: bool,
    output: str,
    folder: ClusterFolder,
) -> None:
    """Copy the backups and the commit log to the restic repository in `backups.offsite`.

    The supervisor runs this command every minute. The first run generates a password and creates the repository,
    and one run a day checks a share of the data, and deletes old snapshots. On a new machine,
    `cluster recover --keys FILE` downloads everything.

    Each run first compares the repository with the gateway's database. If the cluster has gone back in time, as
    after the restore of a snapshot, nothing is shipped, and the gateway stops until you have recovered it.

    \b
    Examples:
      cluster ship
      cluster ship --check
      cluster ship --take-over
    """
    config = load_config(folder.config)
    if not (config.offsite or config.has_unknown_offsite):
        raise CommandError(f"there is no repository to ship to: set `backups.offsite` in {folder.config}")
    require_certificates(folder)
    backups, logs = config.backup_directory, config.commit_log_root
    if backups is None:  # The cluster is deployed.
        backups, logs = Path(BACKUPS_PATH), Path(COMMIT_LOG_PATH)
    try:
        with sigterm_as_ctrl_c():
            if compare_only or release_payouts:  # This takes no lock, which a shipment that hangs would hold.
                shipping.compare(config)
            if compare_only:
                return
            record = shipping.ship(config, backups, logs, init=init, take_over=take_over, check=check)
    except CommandError as error:
        if not release_payouts or isinstance(error, shipping.HistoryConflict):
            raise
        shipping.release_payouts(config, actor)
        text = f"warning: {error}\nThe payout runs that are sealed now can be downloaded until the next restart."
        print_result(output, text, are_payouts_released=True)
        return
    lines = ["The repository contains the commit log and the backups."]
    if not record.has_backup:
        lines = ["The repository contains the commit log, but no backup yet: run `cluster backup`."]
    if record.log_gap:
        lines.append(
            f"warning: the commit log does not continue the backup ({record.log_gap}): run `cluster backup`"
        )
    lines += (f"warning: {risk.text}" for risk in check_copies(config, is_real=False))
    if record.unsaved_keys_s:
        lines.append("warning: a recovery needs keys that have not been saved: run `cluster keys save FILE.gpg`")
    if not quiet:
        print_result(
            output, "\n".join(lines), has_backup=record.has_backup, are_keys_saved=not record.unsaved_keys_s
        )
