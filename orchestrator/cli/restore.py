"""`cluster restore`: continue from a backup."""

from pathlib import Path

import click

from orchestrator.cli.options import folder_option, output_option, require_here
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.console import print_result
from orchestrator.output.formats import pluralize


@click.command()
@click.argument("saved", metavar="DIR", type=click.Path(path_type=Path, exists=True, file_okay=False))
@output_option
@folder_option
@click.pass_context
def restore(ctx: click.Context, *, saved: Path, output: str, folder: ClusterFolder) -> None:
    """Replace the books of this cluster with those of the backup in DIR; the old books are kept.

    The cluster must be down. Everything after the backup is lost. Payments that people were told about are
    undone, and nobody sends them again, since clients resend only what has no final answer. If only one
    node's file is lost, use `cluster recover`, which loses no payment.

    The existing cluster.yaml, users.json and certificates stay, with everything that was revoked or disabled
    since the backup; a folder that has never been up gets those of the backup. Passwords that users have
    chosen stay as well. If the current gateway file cannot be read, those of the backup apply; if the backup is
    from a version in which users could not choose one, those in users.json. All users have to log in again.

    \b
    Examples:
      cluster restore backups/2026-12-01T03-00-00Z
      cluster init new && cd new && cluster restore /mnt/backup/monday
    """
    from orchestrator.ops.audit import describe_money
    from orchestrator.ops.restore import restore_backup

    require_here(ctx, folder, "`cluster init` creates one for a new cluster; to replace")
    report, kept, has_settings = restore_backup(folder, saved)
    what = "Books, settings and certificates" if has_settings else "The books"
    lines = [
        f"{what} are from {saved}: {pluralize(report.decisions, 'payment')}, money {describe_money(report)}.",
        "Everything after that backup is lost; clients resend only payments that have no final answer.",
    ]
    if has_settings:
        lines.append(
            "Whoever was locked out since can get in again: first repeat each `cluster certs revoke`, and each"
            " change to users.json."
        )
    lines.append(f"The previous files are in {kept}. Next: `cluster up`.")
    facts = {"decisions": report.decisions, "entries": report.entries, "has_settings": has_settings}
    print_result(output, "\n".join(lines), kept=str(kept), **facts)
