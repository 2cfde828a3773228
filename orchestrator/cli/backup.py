"""`cluster backup`: save everything that the cluster needs to continue from now, here or on another machine."""

from datetime import UTC, datetime
from pathlib import Path

import click

from orchestrator.cli.options import folder_option, output_option
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.console import print_result
from orchestrator.output.formats import pluralize


@click.command()
@click.argument("into", metavar="[DIR]", required=False, type=click.Path(path_type=Path))
@output_option
@folder_option
def backup(*, into: Path | None, output: str, folder: ClusterFolder) -> None:
    """Save the books, cluster.yaml, users.json, the certificates and the shell's outbox to DIR.

    All files are from the same moment, and the backup is audited before the command ends. Payments continue
    during a backup. Either all nodes must be running or none. DIR must be new or empty; the default is
    backups/ and the time, beside cluster.yaml.

    A backup contains keys and password hashes: protect it like the cluster itself, and keep it on another
    disk. It does not contain logs.

    \b
    Examples:
      cluster backup
      cluster backup /mnt/backup/monday
    """
    from orchestrator.config.cluster_yaml import load_config
    from orchestrator.ops.audit import describe_money
    from orchestrator.ops.backup import find_users, take_backup

    config = load_config(folder.config)
    into = (into or folder.root / "backups" / f"{datetime.now(UTC):%Y-%m-%dT%H-%M-%SZ}").absolute()
    report = take_backup(config, into)
    lines = [
        f"{into} has {pluralize(report.decisions, 'payment')}, money {describe_money(report)}; all records agree.",
        "It contains keys and password hashes: protect it like the cluster itself. It does not contain logs.",
    ]
    if not find_users(config):
        lines.append(f"It does not contain {config.users} either, which is outside the cluster's folder.")
    print_result(output, "\n".join(lines), backup=str(into), decisions=report.decisions, entries=report.entries)
