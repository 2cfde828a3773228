"""The command `apply`."""

from collections.abc import Sequence

import click

from orchestrator.cli.options import by_option, folder_option, output_option
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.console import print_result
from orchestrator.output.errors import OUTCOME_UNKNOWN

_CHANGES_SHOWN = 50
_START_TIMEOUT_S = 30.0


@click.command()
@click.option("--dry-run", is_flag=True, help="Show the changes without making them.")
@click.option("--start-id", default="", hidden=True, help="Wait for the gateway, which awaits this apply.")
@click.option("--lifeline-fd", type=int, hidden=True, help="Exit when this pipe is closed.")
@by_option
@output_option
@folder_option
def apply(
    *, dry_run: bool, start_id: str, lifeline_fd: int | None, actor: str, output: str, folder: ClusterFolder
) -> None:
    """Send the users of users.json, and the banks of cluster.yaml with their caps, to the running gateway.

    Only what has changed in the files since they were last applied is set, so a user whom `cluster user disable`
    has locked out stays so. A user who is no longer in the file is disabled. An invalid file changes nothing.
    The setting `second_approver` is sent too. `cluster up` and the supervisor run this command by themselves.

    Exit code: 0, 1 if the files are refused, or 7 if the gateway does not respond. It is safe to repeat.

    \b
    Examples:
      cluster apply --dry-run
      cluster apply
    """
    from interbank import OutcomeUnknown, TlsError, Unavailable
    from interbank.errors import SnapshotExpired
    from nodes.common.process import exit_with_parent
    from orchestrator.config.cluster_yaml import load_config
    from orchestrator.ops.apply import apply_declarations, wait_for_gateway

    exit_with_parent(lifeline_fd)
    config = load_config(folder.config)
    try:
        if start_id:
            wait_for_gateway(config, _START_TIMEOUT_S)
        applied = apply_declarations(config, actor, dry_run=dry_run, start_id=start_id)
    except (Unavailable, OutcomeUnknown, SnapshotExpired, TlsError) as cause:  # the third: ABORTED
        error = click.ClickException(f"{cause}; the files may not be in force, so run `cluster apply` again")
        error.exit_code = OUTCOME_UNKNOWN  # type: ignore[misc]
        raise error from cause
    summary = ["Nothing was changed: this is a dry run."] if dry_run else []
    lines = [*describe_changes(applied.changes), *summary] if applied.changes else ["Nothing has changed."]
    changes = [{"name": name, "change": change} for name, change in applied.changes]
    print_result(output, "\n".join(lines + applied.notes), changes=changes, notes=applied.notes, dry_run=dry_run)


def describe_changes(changes: Sequence[tuple[str, str]]) -> list[str]:
    """Return a line for each of the first changes, and one for the rest."""
    more = [f"and {len(changes) - _CHANGES_SHOWN:,} more; -o json lists all"] if changes[_CHANGES_SHOWN:] else []
    return [*(f"{name}: {change}" for name, change in changes[:_CHANGES_SHOWN]), *more]
