"""The command `recover`."""

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from interbank.names import fold_bank, is_user_name
from interbank.sanitize import escape_unprintable
from orchestrator.cli.backup import access_notes, uncertain_access_option
from orchestrator.cli.keys import keys_option
from orchestrator.cli.options import (
    FILE,
    bank_files_option,
    by_option,
    choose_folder,
    complete_node,
    output_option,
    reach_pods,
    require_folder,
    require_here,
)
from orchestrator.config.paths import API, COMMIT_LOG, ClusterFolder
from orchestrator.output.console import print_result
from orchestrator.output.formats import pluralize
from orchestrator.proxy.addresses import GATEWAY

if TYPE_CHECKING:
    from orchestrator.recovery.recover import RecoveryOptions
    from orchestrator.recovery.roll_forward import RecoveryResult


@click.command()
@click.argument("bank", type=fold_bank, shell_complete=complete_node, required=False)
@click.option(
    "--reason",
    help="The reason for the recovery. It is recorded permanently, and every later audit shows it. It is required,"
    " except with --rehearse or --dry-run.",
)
@click.option(
    "--backup",
    metavar="DIR",
    type=click.Path(path_type=Path, exists=True, file_okay=False),
    help="The backup to start from, or a directory of backups, of which the newest usable one is chosen. The"
    " default is `backups` next to cluster.yaml.",
)
@keys_option
@uncertain_access_option
@click.option(
    "--unauthenticated",
    is_flag=True,
    help="Accept a backup or a commit log whose HMAC cannot be checked, because release 1.2 wrote it or the keys"
    " are lost. Also believe a bank's ledger that claims a later history without proof."
    " The command then runs a full audit and lists the operators. Check that list with --dry-run first.",
)
@click.option("--dry-run", is_flag=True, help="Build and audit the new databases, but replace nothing.")
@click.option(
    "--rehearse",
    "is_rehearsal",
    is_flag=True,
    help="Recover all databases from the backup and the commit log into a temporary directory, run a full audit,"
    " and delete the result. The cluster can keep running, and is not changed.",
)
@bank_files_option
@click.option(
    "--own-ledger",
    metavar="BANK",
    type=fold_bank,
    multiple=True,
    help="A bank that keeps its money in the institution's own ledger. By default, this is"
    " inferred from the records.",
)
@click.option(
    "--built-in-ledger",
    metavar="BANK",
    type=fold_bank,
    multiple=True,
    help="A bank that keeps its money in the built-in ledger. By default, this is inferred from the records.",
)
@by_option
@output_option
@click.option("-f", "--file", **FILE)
@click.pass_context
def recover(
    ctx: click.Context,
    *,
    bank: str | None,
    reason: str | None,
    backup: Path | None,
    keys_file: Path | None,
    choice: str | None,
    unauthenticated: bool,
    dry_run: bool,
    is_rehearsal: bool,
    bank_files: tuple[tuple[str, Path], ...],
    own_ledger: tuple[str, ...],
    built_in_ledger: tuple[str, ...],
    actor: str,
    output: str,
    file: Path,
) -> None:
    """Recover one bank, or every database that is missing, stale or damaged.

    With BANK, the gateway must be running, and the other banks keep paying. The command stops that bank, rolls its
    newest copy forward from the gateway's decisions, starts the bank, and readmits it. A bank that runs elsewhere
    is only readmitted, after `start --recover` has rebuilt its ledger on its own host.

    Without BANK, the cluster must be stopped. The command examines each database, prints its plan, and rolls a
    copy of each affected database forward from the gateway's commit log. It replaces nothing until the result has
    passed an audit.

    In both cases, the command keeps the databases that it replaces. If it is interrupted, run it again.

    If the commit log is intact, no payment is lost and no revoked access becomes valid again. If the log is
    damaged, incomplete, missing or a copy, the command reports how far it can be trusted, and replaces nothing
    until you pass `--uncertain-access`. It then takes any later payments from the ledgers that have survived.

    On a new machine, run the command with `--backup` and `--keys` in a directory that contains only the commit
    log. Webhook endpoints that come from a backup are disabled until their owners enable them.

    \b
    Examples:
      cluster recover HDFC --reason "disk lost"
      cluster recover --reason "disk lost"
      cluster recover --reason "machine lost" --backup /mnt/backups --keys cluster.keys
      cluster recover --rehearse --keys cluster.keys
    """
    from msgspec import to_builtins

    from orchestrator.recovery.access import AccessChoice
    from orchestrator.recovery.recover import RecoveryOptions, recover_cluster, rehearse

    if bank is not None and any(
        (choice, unauthenticated, dry_run, is_rehearsal, bank_files, own_ledger, built_in_ledger)
    ):
        raise click.UsageError("with BANK, only --reason, --by, --backup and --keys apply: omit the other options")
    reason = reason or ("rehearsal" if is_rehearsal or dry_run else "")
    require_attribution(actor, reason)
    if is_rehearsal and (dry_run or bank_files):
        raise click.UsageError("--rehearse uses none of the cluster's databases: omit --dry-run and --bank")
    options = RecoveryOptions(
        actor=actor,
        reason=reason,
        backup=backup,
        keys=keys_file,
        choice=AccessChoice(choice) if choice else None,
        bank_files=dict(bank_files),
        own_ledgers=dict.fromkeys(own_ledger, True) | dict.fromkeys(built_in_ledger, False),
        is_unauthenticated=unauthenticated,
        dry_run=dry_run,
        announce=lambda line: click.echo(escape_unprintable(line), err=True),
    )
    if bank is not None:
        _recover_bank(ctx, reach_pods(ctx, require_folder(file)), bank, options, output)
        return
    folder = choose_folder(ctx, file, may_be_new=bool(keys_file or unauthenticated or Path(COMMIT_LOG).is_dir()))
    if not is_rehearsal:
        require_here(ctx, folder, "on a new machine, pass --backup and --keys; to recover")
    result = (rehearse if is_rehearsal else recover_cluster)(folder, options)
    lines = describe_recovery(result, dry_run=dry_run, unauthenticated=unauthenticated, is_rehearsal=is_rehearsal)
    if result.recovered and not (is_rehearsal or dry_run):
        lines += (
            f"After `cluster up`, run `./start --recover` on the host of {name}, and then readmit the bank."
            for name in result.banks
            if name in options.bank_files
        )
        lines.append("Next: `cluster up`.")
    fields = to_builtins(result)
    print_result(output, "\n".join(lines), **fields, recovered=result.recovered, is_exact=result.is_exact)


def require_attribution(actor: str, reason: str) -> None:
    """Raise `click.UsageError` unless the values of --by and --reason can be recorded."""
    from nodes.core.heuristic import JUSTIFICATION_MAX, is_valid_justification

    if not is_valid_justification(reason):
        raise click.UsageError(f"--reason must be given, as one line of 1 to {JUSTIFICATION_MAX} characters")
    if not is_user_name(actor):
        raise click.UsageError("--by must be a valid user name")


def describe_recovery(
    result: "RecoveryResult", *, dry_run: bool, unauthenticated: bool, is_rehearsal: bool = False
) -> list[str]:
    """Return the sentences that report a recovery, and what the operator must still do."""
    from msgspec import to_builtins

    lines = list(_summary(result, is_rehearsal=is_rehearsal, dry_run=dry_run))
    if unauthenticated and GATEWAY in result.databases:
        lines.append(f"Check that you know all of these operators: {', '.join(result.operators) or 'none'}.")
    if result.gateway and result.gateway.uncertain and (is_rehearsal or dry_run):
        lines.append(result.gateway.uncertain.describe())
    elif result.gateway:
        lines += _gateway_recovery_notes(to_builtins(result.gateway))
    return lines if is_rehearsal or dry_run else [*lines, *_next_steps(result)]


def _recover_bank(
    ctx: click.Context, folder: ClusterFolder, bank: str, options: "RecoveryOptions", output: str
) -> None:
    from orchestrator.config.cluster_yaml import load_config
    from orchestrator.recovery.online import recover_bank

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


def _summary(result: "RecoveryResult", *, is_rehearsal: bool, dry_run: bool) -> Iterator[str]:
    names, history = ", ".join(result.recovered), pluralize(result.decisions, "transaction")
    audit = "a full audit" if result.is_full_audit else "an audit of the records after the backup"
    if is_rehearsal:
        yield f"The rehearsal recovered {history} and passed {audit} in {result.duration_s:,.1f} s."
        if not result.backup:
            yield "warning: no backup was tested: take one, or pass the directory of your backups with --backup"
    elif GATEWAY not in result.databases:
        yield f"Recovered {names}." if names and not dry_run else "Nothing was changed."
    elif not names:
        yield f"There is nothing to recover: the databases are current, and passed {audit}."
    else:
        verb = "Nothing was changed. This command would recover" if dry_run else "Recovered"
        yield f"{verb} {names}: the history contains {history}, and passed {audit}."
    if (gateway := result.gateway) and (gateway.committed or gateway.declined):
        counts = f"{gateway.committed:,} committed and {gateway.declined:,} declined transactions"
        yield f"{counts} come from the banks' ledgers."


def _next_steps(result: "RecoveryResult") -> Iterator[str]:
    steps = result.databases
    for bank, rolled in result.banks.items():
        yield from rolled.next_steps(bank)
    if API in result.recovered:
        yield "Any webhook endpoints that were created after the backup are lost."
        if result.disabled_webhooks:
            endpoints = pluralize(result.disabled_webhooks, "webhook endpoint")
            yield f"The recovery has disabled {endpoints} from the backup: ask each owner to check and enable it."
    elif API in steps and steps[API].state == "missing" and result.gateway:
        yield "No backup contains the API's database, so users must register their webhook endpoints again."
    elif API in steps and result.gateway and steps[GATEWAY].state == "stale":
        yield (
            "The API's database was kept. If it is an old copy too, it may contain webhook endpoints or secrets"
            " that were withdrawn: move it away, and repeat this command."
        )
    if "outbox" in result.recovered:
        yield "The shell's outbox comes from the backup, without the payments that were still waiting in it."
    yield from (
        f"The previous data of {name} is in {step.previous}." for name, step in steps.items() if step.previous
    )


def _gateway_recovery_notes(result: Mapping[str, Any]) -> Iterator[str]:
    if result["uncertain"]:
        yield from _lossy_recovery_notes(result)
    elif end := result["unconfirmed_end"]:
        yield (
            f"The commit log is intact and ends at {end}, so the result is exact unless the log's disk had failed."
            " If `cluster status` was warning about that disk, any later changes are lost."
        )
    else:
        yield "The commit log is complete, so the result is exact."
    yield from (f"unknown: {payment}" for payment in result["unknown"])
    if result["unknown"]:
        yield "Unknown payments stay in doubt: start the cluster, then run `cluster indoubt ls` and `resolve`."


def _lossy_recovery_notes(result: Mapping[str, Any]) -> Iterator[str]:
    yield from access_notes(result)
    yield (
        "A payment in the missing part of the history is lost unless a surviving ledger has recorded it. If it is"
        " resent, it will be attempted again, even if it was declined. Tell users to resend only the payments that"
        " they still want to make, with the original idempotency keys, and not to resubmit whole payment files."
    )
    yield (
        "Enrolments and removals of customers during that period are also lost: each bank must check `cluster"
        " customer ls`."
    )
    yield (
        "If a settlement window was lost, its unsettled debts are now in the open window: check `cluster"
        " settlement ls`."
    )
    for number, is_settled in result["windows"].items():
        yield (
            f"Window {number} now replaces the lost windows that had been settled."
            if is_settled
            else f"Window {number} has a settlement in doubt: resolve that settlement, then settle the window"
            " again."
        )
