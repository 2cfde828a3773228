"""`cluster apply`: send the users and banks in the configuration files to the running gateway."""

from collections.abc import Sequence
from pathlib import Path

import click

from orchestrator.cli.options import by_option, folder_option, output_option
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.console import print_result
from orchestrator.output.errors import OUTCOME_UNKNOWN

_CHANGES_SHOWN = 50
_START_TIMEOUT_S = 30.0


@click.command()
@click.option("--dry-run", is_flag=True, help="Show what would change, without changing anything.")
@click.option(
    "--first-start",
    "backups",
    metavar="DIR",
    type=click.Path(path_type=Path, file_okay=False),
    help="Wait for the nodes, and apply the files only if the gateway, the banks and the directory of backups DIR"
    " show that the cluster has never run. An exported deployment runs this automatically.",
)
@click.option(
    "--start-id",
    default="",
    hidden=True,
    help="Wait for a gateway that was started with this ID in `--await-apply`.",
)
@click.option(
    "--lifeline-fd", type=int, hidden=True, help="Exit when the pipe with this file descriptor is closed."
)
@by_option
@output_option
@folder_option
def apply(
    *,
    dry_run: bool,
    backups: Path | None,
    start_id: str,
    lifeline_fd: int | None,
    actor: str,
    output: str,
    folder: ClusterFolder,
) -> None:
    """Load the users in users.json and the banks in cluster.yaml into the running gateway.

    The command also sends each bank's net debit cap and the `second_approver` setting. You rarely need to run it
    for a local cluster: `cluster up` runs it automatically, and the supervisor runs it whenever users.json is
    saved.

    Only the values that have changed in the files since they were last applied take effect. For example, a user
    whom you locked out with `cluster user disable` stays disabled. A user who has been removed from users.json is
    disabled. If either file is invalid, nothing is changed.

    The exit code is 0 on success, 1 if the files are rejected, and 7 if the gateway does not respond. It is safe
    to run the command again.

    \b
    Examples:
      cluster apply --dry-run
      cluster apply
    """
    from interbank import OutcomeUnknown, TlsError, Unavailable
    from interbank.errors import SnapshotExpired
    from nodes.common.process import exit_with_parent
    from orchestrator.admin.apply import apply_declarations, wait_for_gateway
    from orchestrator.config.cluster_yaml import load_config
    from orchestrator.deploy.first_start import apply_first_start

    if backups and dry_run:
        raise click.UsageError("--first-start and --dry-run cannot be combined")
    exit_with_parent(lifeline_fd)
    config = load_config(folder.config)
    try:
        if start_id:
            wait_for_gateway(config, _START_TIMEOUT_S)
        if backups:
            applied = apply_first_start(config, actor, backups, lambda line: click.echo(line, err=True))
        else:
            applied = apply_declarations(config, actor, dry_run=dry_run, start_id=start_id, force=not start_id)
    except (Unavailable, OutcomeUnknown, SnapshotExpired, TlsError) as cause:  # the third: ABORTED
        error = click.ClickException(f"{cause}; the files may not have been applied, so run `cluster apply` again")
        error.exit_code = OUTCOME_UNKNOWN  # type: ignore[misc]
        raise error from cause
    summary = ["Nothing was changed: this is a dry run."] if dry_run else []
    lines = [*describe_changes(applied.changes), *summary] if applied.changes else ["Nothing has changed."]
    changes = [{"name": name, "change": change} for name, change in applied.changes]
    print_result(output, "\n".join(lines + applied.notes), changes=changes, notes=applied.notes, dry_run=dry_run)


def describe_changes(changes: Sequence[tuple[str, str]]) -> list[str]:
    """Return one line for each of the first 50 changes, and a final line that counts the remaining changes."""
    more = [f"and {len(changes) - _CHANGES_SHOWN:,} more; -o json lists all"] if changes[_CHANGES_SHOWN:] else []
    return [*(f"{name}: {change}" for name, change in changes[:_CHANGES_SHOWN]), *more]
