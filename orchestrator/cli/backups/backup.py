"""The command `backup`."""

import sys
from pathlib import Path

import click

from interbank.sanitize import escape_unprintable
from orchestrator.cli.options import folder_option, lifeline_option, output_option
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.console import print_result
from orchestrator.output.errors import AUDIT_FAILED
from orchestrator.output.formats import pluralize
lazy from nodes.common.progress import show_waiting
lazy from nodes.control.codes import BackupWarning
lazy from orchestrator.admin.money.audit import describe_money, describe_verdict
lazy from orchestrator.admin.storage.disks import explain_misplaced_backups, record_backup_place
lazy from orchestrator.backup.retention import Pruned, prune
lazy from orchestrator.backup.take import announce_backup, name_target, reserve_target, take_backup
lazy from orchestrator.config.cluster_yaml import load_config
lazy from orchestrator.pki.key_file import unsaved_keys_warning


@click.command()
@click.argument("target", metavar="[DIR]", required=False, type=click.Path(path_type=Path))
@click.option(
    "--into",
    metavar="PARENT",
    type=click.Path(path_type=Path, file_okay=False),
    help="Write the backup to `PARENT/TIME` instead of the usual directory.",
)
@click.option(
    "--keep",
    metavar="N",
    type=click.IntRange(min=1),
    help="After a successful backup, keep it and the N - 1 backups before it in the cluster's history, and"
    " delete the earlier ones. A backup that you have named or renamed is never deleted. Also delete the"
    " segments of the commit log that no backup in that directory or in `backups/` needs. An older backup in any"
    " other directory can then no longer be rolled forward.",
)
@click.option(
    "--previous",
    metavar="DIR",
    type=click.Path(path_type=Path, file_okay=False),
    help="The backup to build on, or a directory of backups, of which the newest is used. The default is the"
    " directory in which the new backup is created.",
)
@click.option(
    "--full-audit",
    is_flag=True,
    help="Audit all records of the cluster, and then build on the previous backup. The weekly backup does this.",
)
@click.option(
    "--from-scratch",
    is_flag=True,
    help="Copy and audit all records, without building on the previous backup. This takes about three times as"
    " long as `--full-audit`, and is needed only if a rehearsal has found a fault in the backups.",
)
@lifeline_option
@output_option
@folder_option
def backup(
    *,
    target: Path | None,
    into: Path | None,
    keep: int | None,
    previous: Path | None,
    full_audit: bool,
    from_scratch: bool,
    output: str,
    folder: ClusterFolder,
) -> None:
    """Back up the cluster's databases and configuration.

    DIR is the directory to write the backup to, and must be new or empty. Without DIR or `--into`, the
    command uses the `directory` and `keep` of the section `backups` in cluster.yaml, as the supervisor's daily
    backup does. Without that section, it writes to `backups/TIME` next to cluster.yaml, where TIME is the current
    time, and deletes nothing.

    Payments continue during a backup. All databases are copied from one consistent snapshot, and the copy is
    audited before the command finishes.

    A bank that cannot be read does not prevent the backup, because a recovery rebuilds its ledger from the
    gateway's decisions. The same applies to a running bank whose records fail the audit, but the command then
    exits with code 8.

    Every backup stands alone. To save time, the command copies the files of the previous backup, and reads and
    audits only the newer records. If the previous backup is unusable, it prints a warning and reads all records.
    With the section `backups`, it implies `--full-audit` if no such audit has passed for a week.
    If the history has changed since the previous backup without a recovery, the command still takes
    the backup, but exits with code 8.

    A backup contains password hashes and webhook secrets, so keep it private. It contains no logs and no private
    keys: save the keys separately with `cluster keys save`.

    \b
    Examples:
      cluster backup
      cluster backup /mnt/backup/monday
      cluster backup --into /mnt/backup --keep 5
      cluster backup --full-audit
    """
    if target and (into or keep):
        raise click.UsageError("DIR cannot be combined with --into or --keep")
    if previous and from_scratch:
        raise click.UsageError("--previous and --from-scratch cannot be combined")
    config = load_config(folder.config)
    should_prune = bool(keep)
    if config.backups and config.backup_directory and not (target or into):
        target = click.get_current_context().with_resource(reserve_target(folder, config.backup_directory))
        keep, should_prune = keep or config.backups.keep, True
    target = (target or name_target(into or folder.backups.resolve())).absolute()
    with show_waiting("taking the backup"):
        report, built_on, warnings = take_backup(
            config, target, previous, full_audit=full_audit, from_scratch=from_scratch
        )
    record_backup_place(config, target.parent)
    is_suspect = bool(warnings.keys() & {BackupWarning.HISTORY_REWRITTEN, BackupWarning.BANK_DISPUTED})
    pruned = Pruned()
    try:
        if should_prune and not is_suspect:
            pruned = prune(config, target, keep)
    finally:
        is_announced = announce_backup(config, pruned.horizon)
    if pruned.problems:
        warnings = {**warnings, BackupWarning.NOT_PRUNED: "; ".join(pruned.problems)}
    if misplaced := explain_misplaced_backups(config, target.parent):
        warnings = {**warnings, BackupWarning.BACKUP_MISPLACED: misplaced}
    if unsaved := unsaved_keys_warning(folder):
        warnings = {**warnings, BackupWarning.KEYS_NOT_SAVED: unsaved}
    payments = pluralize(report.decisions, "transaction")
    lines = [f"{target} has {payments}, money {describe_money(report)}; {': '.join(describe_verdict(report))}."]
    lines += [f"It was built on {built_on}, but does not depend on that backup."] if built_on else []
    lines.append("It contains password hashes and webhook secrets, but no private keys or logs.")
    if not folder.relative(config.users):
        lines.append(
            f"It does not contain {config.users} either, because that file is outside the cluster's directory."
        )
    lines += map(escape_unprintable, pruned.describe())
    if pruned.horizon and is_announced and config.deployment:
        lines.append("The gateway deletes any earlier segments in the background.")
    lines += (f"warning: {escape_unprintable(text)}" for text in warnings.values())
    print_result(
        output,
        "\n".join(lines),
        backup=str(target),
        previous=str(built_on) if built_on else None,
        is_incremental=report.is_incremental,
        decisions=report.decisions,
        entries=report.entries,
        absent_banks=report.absent,
        deleted_backups=list(map(str, pruned.backups)),
        deleted_segments=pruned.segments,
        deleted_segment_bytes=pruned.segment_bytes,
        coded_warnings=[{"code": code, "text": text} for code, text in warnings.items()],
    )
    if is_suspect:
        sys.exit(AUDIT_FAILED)
