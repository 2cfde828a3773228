"""The command `recover`, its short form `restore`, and the options that a deployment's recovery job shares."""

import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import click
lazy from msgspec import to_builtins

from interbank.names import fold_bank, is_user_name
from interbank.sanitize import escape_unprintable
from nodes.common.errors import CommandError
from nodes.common.local_time import parse_time
from orchestrator.cli.backups.keys import keys_option
from orchestrator.cli.options import (
    FILE,
    adopt_deadlines,
    by_option,
    choose_folder,
    complete_node,
    lifeline_option,
    output_option,
    reach_pods,
    require_folder,
    require_here,
)
from orchestrator.config.paths import COMMIT_LOG, ClusterFolder
from orchestrator.output.console import print_result
from orchestrator.supervisor.unit import find_unit
lazy from nodes.core.heuristic import JUSTIFICATION_MAX, is_valid_justification
lazy from nodes.core.history.witness import Choice
lazy from nodes.recovery.options import RecoveryOptions
lazy from nodes.recovery.point_in_time.history import END_OF_BACKUP
lazy from nodes.recovery.result import RecoveryResult
lazy from orchestrator.backup.recover_bank import recover_bank
lazy from orchestrator.backup.recover_cluster import recover_cluster, rehearse
lazy from orchestrator.backup.rehearsal import is_scheduled, rehearse_and_record
lazy from orchestrator.backup.report import describe_end, describe_next_steps, describe_plan, summarize
lazy from orchestrator.config.cluster_yaml import load_config

_BACKUP_DIRECTORY = click.Path(path_type=Path, exists=True, file_okay=False)

to_option = click.option(
    "--to",
    "to_us",
    metavar="TIME",
    type=parse_time,
    help="Go back to this moment, and discard everything after it. TIME is a time in the cluster's time zone such"
    " as '2026-01-31 10:00', a timestamp such as 2026-01-31T10:00:00Z, or an age such as 1h.",
)
from_repository_option = click.option(
    "--from-repository",
    is_flag=True,
    help="If the cluster has gone back in time, as after the restore of a snapshot, bring back the history of the"
    " off-site repository. The payments since the restore are listed, and set aside.",
)
keep_local_option = click.option(
    "--keep-local",
    is_flag=True,
    help="If the cluster has gone back in time, keep its history, and give up the records that only the off-site"
    " repository has.",
)
_SHARED_OPTIONS = (
    click.option("-y", "--yes", is_flag=True, help="Carry out the plan without asking for confirmation."),
    click.option(
        "--accept-loss",
        is_flag=True,
        help="Carry out the plan without asking, even if it warns that a longer history may exist elsewhere.",
    ),
    click.option("--dry-run", is_flag=True, help="Show the plan, but replace nothing."),
    click.option("--reason", default="no reason given", help="The reason, which every later audit shows."),
    by_option,
    click.option(
        "--unauthenticated",
        is_flag=True,
        help="Accept a backup, a commit log and ledgers that cannot be authenticated, because the keys are lost."
        " The command then runs a full audit, and lists the operators for you to check.",
    ),
    output_option,
)


def recovery_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the options that `read_options` expects, and ``--output``."""
    for option in reversed(_SHARED_OPTIONS):
        command = option(command)
    return command


@click.command()
@click.argument("bank", type=fold_bank, shell_complete=complete_node, required=False)
@click.option(
    "--backup",
    metavar="DIR",
    type=_BACKUP_DIRECTORY,
    help="The backup to start from, or a directory of backups, of which the newest usable one is chosen. By"
    " default, the command searches `backups` next to cluster.yaml, the `backups.directory` in that file, and"
    " every directory into which `cluster backup` has written.",
)
@keys_option
@to_option
@from_repository_option
@keep_local_option
@click.option(
    "--rehearse",
    "is_rehearsal",
    is_flag=True,
    help="Recover all databases from the backup and the commit log into a temporary directory, run a full audit,"
    " and delete the result. The cluster can keep running, and is not changed. With the section `backups` in"
    " cluster.yaml, the supervisor does this every month, and `cluster status` warns if it has failed. With"
    " `backups.offsite`, the backup and the log are downloaded from the repository.",
)
@recovery_options
@lifeline_option
@click.option("-f", "--file", **FILE)
@click.pass_context
def recover(ctx: click.Context, /, *, bank: str | None, is_rehearsal: bool, file: Path, **values: Any) -> None:
    """Bring back everything that survived, and say when that history ends.

    Without BANK, the cluster must be stopped, but banks on other hosts should keep running. The command rebuilds
    every missing, stale or damaged database from a backup, the commit log and the surviving ledgers. It audits the
    result, shows its plan, and asks before it replaces anything. On a new machine, run it with `--keys` in an
    empty directory, and it downloads the off-site copy. Without such a copy, also pass `--backup`, and put the
    commit log into that directory.

    With `--to`, the command goes back to any moment since the oldest backup, which it downloads if only the
    off-site repository still has it. That is a last resort, because it discards honest payments too.
    Nothing that was granted later survives, and everything that was withdrawn later stays withdrawn.
    Until the cluster is started again, a plain `cluster recover` undoes that step.

    A server that was restored from a snapshot stops, because the off-site repository has later records.
    `--from-repository` or `--keep-local` ends that stop.

    With BANK, the gateway must be running, and the other banks keep paying. The command stops that bank, rebuilds
    its ledger from the gateway's decisions, starts the bank, and readmits it. A bank that runs elsewhere is only
    readmitted, after `start --recover` has rebuilt its ledger on its own host.

    To move a node to PostgreSQL, set its `database` in cluster.yaml, and run either form of this command.

    The command keeps the databases that it replaces. If it is interrupted, run it again.

    \b
    Examples:
      cluster recover --reason "disk lost"
      cluster recover --keys keys.gpg
      cluster recover --backup /mnt/backups --keys keys.gpg
      cluster recover --to "2026-12-01 09:30"
      cluster recover --from-repository
      cluster recover HDFC
      cluster recover --rehearse --keys keys.gpg
    """
    options = read_options(values, is_rehearsal=is_rehearsal)
    if (bank or is_rehearsal) and (options.dry_run or options.to_us is not None or options.choice):
        raise click.UsageError(
            "--to, --from-repository, --keep-local and --dry-run cannot be combined with BANK or --rehearse"
        )
    if options.backup and values.get("from_repository"):
        raise click.UsageError("--from-repository downloads its backup, so omit --backup")
    if bank is not None:
        if is_rehearsal or options.is_unauthenticated:
            raise click.UsageError("BANK cannot be combined with --rehearse or --unauthenticated")
        _recover_bank(ctx, reach_pods(ctx, require_folder(file)), bank, options, values["output"])
        return
    may_be_new = bool(options.keys or options.is_unauthenticated or Path(COMMIT_LOG).is_dir())
    folder = choose_folder(ctx, file, may_be_new=may_be_new)
    if not is_rehearsal:
        require_here(ctx, folder, "on a new machine, pass --backup and --keys; to recover")
        result = recover_cluster(folder, options)
    elif is_scheduled(folder, options) and not values["accept_loss"]:
        result = rehearse_and_record(folder, options)
    else:
        result = rehearse(folder, options)
    print_recovery(result, values["output"], dry_run=options.dry_run, is_rehearsal=is_rehearsal)
    if is_rehearsal or options.dry_run:
        return
    if options.keys and not (folder.root / "host").exists() and not find_unit(folder):
        _announce("If this server needs the systemd unit and the nginx site, run `cluster export host`.")


@click.command()
@click.argument("backup", metavar="DIR", type=_BACKUP_DIRECTORY)
@keys_option
@recovery_options
@click.option("-f", "--file", **FILE)
def restore(**values: Any) -> None:
    """Go back to the backup in DIR, and discard everything after it.

    This is `cluster recover --backup DIR --to TIME`, where TIME is the moment of the backup. If you have lost
    data, use `cluster recover` instead, which keeps the later payments.

    \b
    Examples:
      cluster restore backups/2026-12-01T03-00-00Z
    """
    assert recover.callback is not None
    recover.callback(bank=None, is_rehearsal=False, to_us=END_OF_BACKUP, **values)


def read_options(values: dict[str, Any], *, is_rehearsal: bool = False) -> RecoveryOptions:
    """Convert the values of the command-line options. Raises `click.UsageError`."""
    choices = {Choice.REPOSITORY: values.get("from_repository"), Choice.LOCAL: values.get("keep_local")}
    chosen = [choice for choice, is_chosen in choices.items() if is_chosen]
    if len(chosen) + (values["to_us"] is not None) > 1:
        raise click.UsageError("pass only one of --to, --from-repository and --keep-local")
    if not is_valid_justification(values["reason"]):
        raise click.UsageError(f"--reason must be one line of 1 to {JUSTIFICATION_MAX} characters")
    if not is_user_name(values["actor"]):
        raise click.UsageError("--by must be a valid user name")
    return RecoveryOptions(
        actor=values["actor"],
        reason=values["reason"],
        backup=values["backup"],
        keys=values.get("keys_file"),
        to_us=values["to_us"],
        choice=next(iter(chosen), None),
        is_unauthenticated=values["unauthenticated"],
        dry_run=values["dry_run"],
        announce=_announce,
        confirm=partial(
            _confirm,
            yes=values["yes"] or is_rehearsal,
            accepts_loss=values["accept_loss"] or values["dry_run"],
            is_rehearsal=is_rehearsal,
        ),
    )


def _announce(line: str) -> None:
    click.echo(escape_unprintable(line), err=True)


def _confirm(plan: RecoveryResult, *, yes: bool, accepts_loss: bool, is_rehearsal: bool) -> None:
    if is_rehearsal and not plan.losses:
        return  # The plan would tell the operator of consequences that a rehearsal does not have.
    for line in describe_plan(plan):
        _announce(line)
    if accepts_loss or (yes and not plan.losses):
        return
    if not yes and sys.stdin.isatty():
        if not click.confirm("Go on despite the warnings?" if plan.losses else "Go on?", err=True):
            raise CommandError("no database was changed")
    elif plan.losses:
        raise CommandError(
            " ".join(
                ["no database was changed, because more may have existed.", plan.losses[0], *describe_end(plan)]
            )
            + " Provide what is missing if you can, or else pass --accept-loss to recover this much"
        )
    else:
        raise CommandError("no database was changed, because there is no terminal to confirm on: pass --yes")


def print_recovery(
    result: RecoveryResult, output: str, *, dry_run: bool, is_rehearsal: bool = False, is_deployed: bool = False
) -> None:
    """Print what a recovery has done, and what the operator must still do."""
    lines = list(summarize(result, dry_run=dry_run, is_rehearsal=is_rehearsal))
    lines += () if dry_run or is_rehearsal else describe_next_steps(result, is_deployed=is_deployed)
    text = "\n".join(map(escape_unprintable, lines))
    derived = {"recovered": result.recovered, "ends_at_us": result.ends_at_us}
    print_result(output, text, **to_builtins(result), **derived, dropped_postings=result.dropped.postings)


def _recover_bank(
    ctx: click.Context, folder: ClusterFolder, bank: str, options: RecoveryOptions, output: str
) -> None:
    adopt_deadlines(folder)
    config = load_config(folder.config)
    if bank not in config.banks:
        raise click.UsageError(
            f"there is no bank {bank[:40]!r}; known banks: {', '.join(config.banks)}. To recover any other"
            " database, stop the cluster and omit the name. To specify a backup, pass --backup DIR"
        )
    require_here(ctx, folder, "to recover one of")
    response = recover_bank(config, bank, options)
    message = f"{bank} needs no readmission: the gateway already accepts its ledger."
    if response.was_refused:
        message = f"Readmitted {bank}: its totals agree with the gateway's records."
    if response.has_own_ledger:
        message += f"\nAfter a rebuild, {bank} declines payments until you run `cluster reconcile {bank} --correct"
        message += " --reason WHY`."
    print_result(
        output, message, bank=bank, was_readmitted=response.was_refused, has_own_ledger=response.has_own_ledger
    )
