"""The commands that copy and rebuild databases: `backup`, `restore`, `recover` and `migrate`."""

from collections.abc import Collection, Iterator, Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import click

from interbank.names import fold_node
from orchestrator.cli.options import (
    bank_files_option,
    by_option,
    complete_node,
    folder_option,
    output_option,
    require_here,
)
from orchestrator.config.paths import API, ClusterFolder
from orchestrator.output.console import print_result
from orchestrator.output.formats import pluralize
from orchestrator.proxy.addresses import GATEWAY

_NAMES_SHOWN = 10


@click.command()
@click.argument("target", metavar="[DIR]", required=False, type=click.Path(path_type=Path))
@output_option
@folder_option
def backup(*, target: Path | None, output: str, folder: ClusterFolder) -> None:
    """Back up the databases, cluster.yaml, users.json, the certificates and the shell's outbox to DIR.

    All databases are from one consistent snapshot, and the backup is audited before the command ends. Payments
    continue during a backup. Either all nodes must be running, or none. DIR must be new or empty; the default is
    backups/TIME, next to cluster.yaml.

    A backup contains keys, webhook secrets and password hashes: protect it like the cluster itself, and keep it
    on another disk. It does not contain logs.

    \b
    Examples:
      cluster backup
      cluster backup /mnt/backup/monday
    """
    from orchestrator.config.cluster_yaml import load_config
    from orchestrator.ops.audit import describe_money
    from orchestrator.ops.backup import announce_backup, relative_users_path, take_backup

    config = load_config(folder.config)
    target = (target or folder.root / "backups" / f"{datetime.now(UTC):%Y-%m-%dT%H-%M-%SZ}").absolute()
    report = take_backup(config, target)
    announce_backup(config)
    payments = pluralize(report.decisions, "transaction")
    lines = [
        f"{target} has {payments}, money {describe_money(report)}; all records agree.",
        "It contains keys and password hashes: protect it like the cluster itself. It does not contain logs.",
    ]
    if config.deployment and config.deployment.is_operator_copy:
        lines[1] = (
            "It contains password hashes and webhook secrets, but no keys or logs:"
            " restore it in the cluster's own folder."
        )
    elif not relative_users_path(config):
        lines.append(f"It does not contain {config.users} either, which is outside the cluster's folder.")
    print_result(output, "\n".join(lines), backup=str(target), decisions=report.decisions, entries=report.entries)


@click.command()
@click.argument("source", metavar="DIR", type=click.Path(path_type=Path, exists=True, file_okay=False))
@by_option
@output_option
@folder_option
@click.pass_context
def restore(ctx: click.Context, *, source: Path, actor: str, output: str, folder: ClusterFolder) -> None:
    """Replace this cluster's databases with those of the backup in DIR. The replaced files are kept.

    The cluster must be down. Every payment made after the backup is undone, even if its payer was notified of
    success: clients resend only payments that have no final outcome. If only one node's database is lost, use
    `cluster recover`, which loses no payment.

    The current cluster.yaml, users.json and certificates stay, so whatever was revoked stays so. A folder that has
    never been started gets those of the backup. Later changes of users are repeated, from the gateway's current
    database and from its audit logs in logs/, and the command names the time for which it has neither. The logs
    have no passwords: a user who has changed theirs may need a new one. All users must log in again.
    Webhook endpoints and their secrets become those of the backup. A bank with its own ledger does not vote
    until `cluster reconcile BANK --correct` has undone the later payments there too.

    \b
    Examples:
      cluster restore backups/2026-12-01T03-00-00Z
      cluster init new && cd new && cluster restore /mnt/backup/monday
    """
    from msgspec import to_builtins

    from orchestrator.config.cluster_yaml import load_config
    from orchestrator.ops.audit import describe_money
    from orchestrator.ops.restore import restore_backup

    require_here(ctx, folder, "`cluster init` creates one for a new cluster; to replace")
    report, previous_files, includes_configuration, previous_databases, access = restore_backup(
        folder, source, actor
    )
    what = "databases, configuration and certificates" if includes_configuration else "databases"
    payments = pluralize(report.decisions, "transaction")
    lines = [
        f"Restored the {what} from {source}: {payments}, money {describe_money(report)}.",
        "Everything after that backup is lost; clients resend only payments that have no final outcome.",
    ]
    if includes_configuration:
        lines.append(
            "Certificates that were revoked after the backup are valid again: repeat `cluster certs revoke`."
        )
    lines += _access_notes(to_builtins(access))
    lines += map(_reconciliation_note, report.own_ledgers)
    if ClusterFolder(source).database(API).exists():
        lines.append("Webhook endpoints are those of the backup: users must repeat later deletions and rotations.")
    lines += (f"The previous data of {node} is in {place}." for node, place in previous_databases.items())
    config = load_config(folder.config)
    lines += (
        _delivery_note(bank, folder.database(bank))
        for bank in config.remote_banks
        if not config.banks[bank].database
    )
    lines.append(f"The previous files are in {previous_files}. {_next_step(folder)}")
    print_result(
        output,
        "\n".join(lines),
        previous_files=str(previous_files),
        previous_databases=previous_databases,
        decisions=report.decisions,
        entries=report.entries,
        includes_configuration=includes_configuration,
        access=to_builtins(access),
        own_ledgers=report.own_ledgers,
    )


@click.command()
@click.argument("node", type=fold_node, shell_complete=complete_node)
@click.option("--reason", required=True, help="The reason; recorded permanently, and shown by every audit.")
@by_option
@click.option(
    "--own-ledger/--built-in-ledger",
    default=None,
    help="Which of them the bank has.  [default: as the records show]",
)
@click.option("--dry-run", is_flag=True, help="Show the result without changing anything.")
@bank_files_option
@output_option
@folder_option
def recover(
    *,
    node: str,
    reason: str,
    actor: str,
    own_ledger: bool | None,
    dry_run: bool,
    bank_files: tuple[tuple[str, Path], ...],
    output: str,
    folder: ClusterFolder,
) -> None:
    """Rebuild the database of NODE, the gateway or a bank, after it was lost or replaced by an old copy.

    The cluster must be down. The new database starts from the existing one, which is kept next to it. If the
    existing one is corrupt, move it elsewhere first. If the latest database still exists, put it back instead.

    A bank's ledger is rebuilt from the gateway's decisions. That needs no other bank's database, so several
    banks can be recovered one after another. One with its own ledger then needs `cluster reconcile --correct`.

    The gateway's decisions are rebuilt from the latest ledgers of all banks. A payment that any bank has posted
    was committed. The gateway's transactions.json and audit.log supply what the banks do not know: declines,
    settlement windows, payment files and changes of users. A payment that all of its banks hold, and that is not
    in the log, stays in doubt until `cluster indoubt resolve`. Any other was declined. These are lost: memos,
    passwords set after the old copy, and whatever only missing log lines had. All users must log in again.

    \b
    Examples:
      cluster recover HDFC --reason "disk lost" --dry-run
      cluster recover gateway --reason "restored the copy of last night"
    """
    from orchestrator.config.cluster_yaml import load_config
    from orchestrator.ops.audit import refuse_stale_files
    from orchestrator.ops.restore import recover_node

    config, files = load_config(folder.config), dict(bank_files)
    _require_node(node, config.nodes)
    refuse_stale_files(config, needs_logs=node == GATEWAY)
    result = recover_node(config, node, files, actor=actor, reason=reason, dry_run=dry_run, own_ledger=own_ledger)
    counts = f"{result['committed']:,} committed and {result['declined']:,} declined transactions"
    previous = f"; the previous database is {result['previous_file']}" if result["previous_file"] else ""
    lines = [
        f"{counts} would be rebuilt; nothing was changed." if dry_run else f"{counts} were rebuilt{previous}."
    ]
    lines += _gateway_recovery_notes(result) if node == GATEWAY else _bank_recovery_notes(result)
    if result.get("has_own_ledger"):
        lines.append(_reconciliation_note(node))
    if node in config.remote_banks and not config.nodes[node].database and not dry_run:
        lines.append(_delivery_note(node, files.get(node, folder.database(node))))
    print_result(output, "\n".join(lines), **result)


def _next_step(folder: ClusterFolder) -> str:
    if not folder.read_deployment():
        return "Next: `cluster up`."
    return (
        "The deployed nodes do not have the new SQLite files or settings yet. While they are stopped, move"
        " each state/NODE.db into its node's data folder, make the node's user its owner, and delete NODE.db-wal"
        " there. Export again, start them, and run `cluster apply`."
    )


def _delivery_note(bank: str, database: Path) -> str:
    # SQLite would apply the old WAL to the new database.
    return (
        f"{bank} runs on another host: stop it, delete state/{bank}.db-wal there if it exists, and move"
        f" {database} to state/ there before you start it."
    )


def _reconciliation_note(bank: str) -> str:
    return (
        f"{bank} has its own ledger, which this does not change. Once it is up, it declines payments until you run"
        f" `cluster reconcile {bank} --correct --reason WHY`."
    )


def _require_node(node: str, known: Collection[str]) -> None:
    if node not in known:
        raise click.UsageError(f"there is no node {node!r}; known nodes: {', '.join(known)}")


def _access_notes(access: Mapping[str, Any]) -> Iterator[str]:
    def at(time_us: int) -> str:
        return f"{datetime.fromtimestamp(time_us // 1_000_000, UTC):%Y-%m-%d %H:%M:%S} UTC"

    yield f"All users must log in again. Users whose later changes were repeated: {access['changed']:,}."
    if names := access["without_password"]:
        shown = ", ".join(names[:_NAMES_SHOWN]) + (" and others (see -o json)" if names[_NAMES_SHOWN:] else "")
        yield f"The current passwords of {shown} are lost: set new ones with `cluster user passwd`."
    periods = (
        " and ".join([*([f"after {at(start)}"] if start else []), *([f"before {at(end)}"] if end else [])])
        for start, end in access["gaps"]
    )
    yield (
        f"There is no record of changes of users {', or '.join(periods) or 'at any time'}: repeat any that"
        " users.json does not have, above all `cluster user disable`."
    )


def _gateway_recovery_notes(result: Mapping[str, Any]) -> Iterator[str]:
    if result["transaction_logs"]:
        yield f"Declines that reached no bank are taken from {', '.join(result['transaction_logs'])}."
        yield "One that is missing there, such as after a power failure, is attempted again if it is resent."
    else:
        yield (
            "There is no transactions.json in logs/, so a payment that was declined before it reached a bank is"
            " attempted again if it is resent. Tell users not to submit earlier files or payments again."
        )
    if not result["audit_logs"]:
        yield "There is no audit.log in logs/, so newer window reports and hashes of payment files are lost."
        yield (
            "So are newer enrolments and removals of customers: each bank must check `cluster customer ls`."
            " See docs/bank-customers.md."
        )
    for path, count in result["damaged_lines"].items():
        yield f"Lines of {path} that cannot be read, and are skipped: {count:,}."
    if result["files"]:
        yield f"Payment files that are registered again: {result['files']:,}."
    yield from _access_notes(result["access"])
    for number, is_settled in result["restored_windows"].items():
        yield f"Window {number} is restored as {'settled' if is_settled else 'closed'}."
    for number in result["lost_windows"]:
        yield f"Window {number} is not restored: its report in the audit log does not fit the rebuilt decisions."
    yield "If a settlement window is lost, what it still owes is in the open one: check `cluster settlement ls`."
    for number, is_settled in result["windows"].items():
        yield (
            f"Window {number} now stands for the lost windows that were settled."
            if is_settled
            else f"Window {number} has a settlement in doubt: resolve that, then settle the window again."
        )
    yield from (f"unknown: {payment}" for payment in result["unknown"])
    if result["unknown"]:
        yield "Unknown payments stay in doubt: run `cluster up`, then `cluster indoubt ls` and `resolve`."


def _bank_recovery_notes(result: Mapping[str, Any]) -> Iterator[str]:
    from interbank.money import format_amount

    if result["opened"]:
        paid_in = f"{format_amount(result['paid_in_minor'], result['currency'])} {result['currency']}"
        yield (
            f"Accounts from release 1.0 start with the balances that users.json declared, {paid_in} in total with"
            " the others: these must be the original opening balances."
        )
    if result["in_doubt"]:
        yield f"{result['in_doubt']:,} payments stay in doubt: `cluster up`, then `cluster indoubt ls` shows why."


@click.command()
@click.argument("node", type=fold_node, shell_complete=complete_node)
@click.option("--to", "url", metavar="URL", required=True, help="An empty database, or `supervised`.")
@click.option(
    "--password-file",
    type=click.Path(path_type=Path, exists=True, dir_okay=False),
    help="A file with its password.  [default: PGPASSWORD or ~/.pgpass]",
)
@bank_files_option
@output_option
@folder_option
def migrate(
    *,
    node: str,
    url: str,
    password_file: Path | None,
    bank_files: tuple[tuple[str, Path], ...],
    output: str,
    folder: ClusterFolder,
) -> None:
    """Move the data of NODE (the gateway, a bank or api) from its SQLite file to a PostgreSQL database.

    The cluster must be down. The copy takes effect only after an audit of it with the other nodes' databases.
    Then the file is renamed, and cluster.yaml gets the URL. Users stay logged in.

    \b
    Examples:
      cluster migrate HDFC --to postgresql://hdfc@db.example.org/hdfc --password-file hdfc.password
    """
    from nodes.common.location import parse_postgres_url
    from orchestrator.config.cluster_yaml import SUPERVISED, load_config
    from orchestrator.ops.audit import describe_money, refuse_stale_files
    from orchestrator.ops.migrate import migrate_node

    try:
        url = url if url == SUPERVISED else parse_postgres_url(url)
    except ValueError as error:
        raise click.UsageError(f"--to {error}") from None
    config = load_config(folder.config)
    _require_node(node, config.stores)
    refuse_stale_files(config)
    report, previous, to_add = migrate_node(config, node, url, password_file, dict(bank_files))
    moved = "its webhook endpoints, deliveries and attempts"
    if report is not None:
        moved = f"{pluralize(report.decisions, 'transaction')}, money {describe_money(report)}; all records agree"
    lines = [
        f"Moved {node} to PostgreSQL: {moved}.",
        f"The previous file is {previous}.",
        f"Add this to {node} in {folder.config}:" if to_add else f"{folder.config_name} is updated.",
        *(f"  {setting}" for setting in to_add),
        f"Next: `cluster export {node}`." if node in config.remote_banks else _next_step(folder),
    ]
    print_result(output, "\n".join(lines), node=node, previous_file=str(previous), settings_to_add=to_add)
