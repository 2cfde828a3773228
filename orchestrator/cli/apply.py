"""`cluster apply`: send the users and banks in the configuration files to the running gateway."""

import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import click

from orchestrator.cli.options import by_option, folder_option, lifeline_option, output_option
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.console import print_result
from orchestrator.output.errors import OUTCOME_UNKNOWN
lazy from interbank import OutcomeUnknown, TlsError, Unavailable
lazy from interbank.errors import SnapshotExpired
lazy from interbank.v1.admin_pb2 import AppliedChange
lazy from nodes.control.client import SupervisorNotRunning, fetch_nodes, send_command
lazy from nodes.telemetry.warning_codes import WarningCode
lazy from orchestrator.admin.monitoring.drift import check_changed_settings
lazy from orchestrator.admin.registry import apply as jobs
lazy from orchestrator.admin.registry.apply import Applied, apply_at_start, wait_for_gateway
lazy from orchestrator.admin.registry.settings import trust_addresses
lazy from orchestrator.admin.registry.users import is_running
lazy from orchestrator.config.cluster_yaml import load_config
lazy from orchestrator.config.topology import ClusterConfig
lazy from orchestrator.deploy.first_start import apply_first_start

_CHANGES_SHOWN = 50
_START_TIMEOUT_S = 30.0


@click.command()
@click.option("--dry-run", is_flag=True, help="Show what would change, without changing anything.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation before existing users are changed.")
@click.option(
    "--add-only",
    is_flag=True,
    help="Change no existing user, as in `cluster up`: apply cluster.yaml, and add the new users and accounts.",
)
@click.option(
    "--trust-addresses",
    is_flag=True,
    help="Do not ask before existing email addresses become credentials. `--yes` does not imply this.",
)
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
@lifeline_option
@by_option
@output_option
@folder_option
def apply(
    *,
    dry_run: bool,
    yes: bool,
    add_only: bool,
    trust_addresses: bool,
    backups: Path | None,
    start_id: str,
    actor: str,
    output: str,
    folder: ClusterFolder,
) -> None:
    """Load the users in users.json and the banks in cluster.yaml into the running gateway.

    The command shows how the gateway differs from the files, asks before it changes an existing user, and then
    writes what the files declare, including each bank's net debit cap and the `second_approver` setting.

    A value in users.json replaces the gateway's value, and a change that undoes another is marked with WARNING. A
    password is written only if you have edited its hash. A user keeps the current `disabled`, `limits` or
    `merchant` if the entry has not set that key. A user who has been removed from users.json is disabled, and a
    user who was never in it is left alone. If either file is invalid, nothing is changed.

    The exit code is 0 on success, 1 if the files are rejected or you do not confirm, and 7 if the gateway does not
    respond. It is safe to run the command again.

    \b
    Examples:
      cluster apply --dry-run
      cluster apply
    """
    if backups and dry_run:
        raise click.UsageError("--first-start and --dry-run cannot be combined")
    if start_id and dry_run:
        raise click.UsageError("--start-id and --dry-run cannot be combined")
    config = load_config(folder.config)
    try:
        if start_id:
            wait_for_gateway(config, _START_TIMEOUT_S)
        if backups:
            applied = apply_first_start(config, actor, backups, lambda line: click.echo(line, err=True))
        elif start_id:
            applied = apply_at_start(config, actor, start_id)
        else:
            applied = _run_job(config, actor, add_only=add_only, dry_run=dry_run, yes=yes)
            applied = offer_mail(config, actor, applied, is_agreed=trust_addresses, dry_run=dry_run)
    except (Unavailable, OutcomeUnknown, SnapshotExpired, TlsError) as cause:  # the third: ABORTED
        message = f"{cause}; the files may not have been applied, so run `cluster apply` again"
        error = click.ClickException(message if is_running(config) else f"{message}, after `cluster up`")
        error.exit_code = OUTCOME_UNKNOWN  # type: ignore[misc]
        raise error from cause
    if not (start_id or config.deployment):
        applied.notes.extend(check_changed_settings(config))
    if not (dry_run or start_id or config.deployment):
        _resume_rejected_start(folder)
    summary = ["Nothing was changed: this is a dry run."] if dry_run else []
    lines = [*describe_changes(applied.changes), *summary] if applied.changes else ["Nothing has changed."]
    changes = [{"name": each.name, "change": each.description} for each in applied.changes]
    unapplied = [applied.unapplied] if applied.unapplied else []
    print_result(
        output,
        "\n".join(unapplied + lines + applied.notes),
        changes=changes,
        details=[f"{each.name}: {text}" for each in applied.changes for text in each.details],
        warnings=_list_warnings(applied.changes),
        notes=unapplied + applied.notes,
        dry_run=dry_run,
    )


def _run_job(config: ClusterConfig, actor: str, *, add_only: bool, dry_run: bool, yes: bool) -> Applied:
    if add_only:
        return jobs.preview_additions(config, actor) if dry_run else jobs.apply_additions(config, actor)
    if dry_run:
        return jobs.preview_overwrite(config, actor)
    return jobs.apply_overwrite(config, actor, (lambda _: None) if yes else _ask)


def _ask(plan: Applied) -> None:
    click.echo("\n".join([*describe_changes(plan.changes), *plan.notes]), err=True)
    has_warnings = plan.may_refuse_accounts or any(change.warnings for change in plan.changes)
    question = "Apply these changes despite the warnings?" if has_warnings else "Apply these changes?"
    try:
        if click.confirm(question, err=True):
            return
    except click.Abort:
        click.echo(err=True)
    raise click.ClickException("nothing was changed: confirm with --yes, or pass --add-only to change no user")


def offer_mail(
    config: ClusterConfig, actor: str, applied: Applied, *, is_agreed: bool = False, dry_run: bool = False
) -> Applied:
    """Ask at a terminal whether existing addresses may become credentials, and add the outcome to ``applied``."""
    if not applied.untrusted_addresses:
        return applied
    text = (
        f"Existing email addresses that become credentials with `mail`: {applied.untrusted_addresses:,}. Whoever"
        " reads a member's mailbox can then take over that wallet."
    )
    if not (is_agreed or dry_run) and sys.stdin.isatty() and sys.stderr.isatty():
        with suppress(click.Abort):
            is_agreed = click.confirm(f"{text} Do you trust these addresses?", err=True)
    if is_agreed and not dry_run:
        return applied._replace(changes=[*applied.changes, *trust_addresses(config, actor)])
    note = f"{text} No link is mailed until you run `cluster apply --add-only --trust-addresses`."
    return applied._replace(notes=[*applied.notes, note])


def _resume_rejected_start(folder: ClusterFolder) -> None:
    """Let the supervisor finish a start that the earlier contents of the files have blocked."""
    with suppress(SupervisorNotRunning):
        if any(node.has_warning(WarningCode.APPLY_REJECTED) for node in fetch_nodes(folder.control_socket)):
            send_command(folder.control_socket, {"do": "apply"})


def _list_warnings(changes: Sequence[AppliedChange]) -> list[str]:
    return [f"{each.name}: the file {text}" for each in changes for text in each.warnings]


def describe_changes(changes: Sequence[AppliedChange]) -> list[str]:
    """Return the lines of a plan, with the warnings last. Only additions beyond the first 50 are left out."""
    shown = [
        each for index, each in enumerate(changes) if index < _CHANGES_SHOWN or each.overwrites or not each.id
    ]
    lines = ["\n  ".join([f"{each.name}: {each.description}", *each.details]) for each in shown]
    if hidden := len(changes) - len(shown):
        lines.append(f"and {hidden:,} more additions; -o json lists all")
    return lines + [f"WARNING: {text}" for text in _list_warnings(changes)]
