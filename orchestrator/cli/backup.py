"""The commands that copy and rebuild databases: `backup`, `restore`, `recover` and `migrate`."""

import sys
from collections.abc import Collection, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import click

from interbank.names import fold_node
from interbank.sanitize import escape_unprintable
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
from orchestrator.output.errors import FAILED
from orchestrator.output.formats import pluralize
from orchestrator.proxy.addresses import GATEWAY

_NAMES_SHOWN = 10
_uncertain_access_option = click.option(
    "--uncertain-access",
    "choice",
    type=click.Choice(["revoke", "keep"]),
    help="If part of the gateway's history is missing, whether to revoke all passwords, API keys, mandates and"
    " payment requests, or to keep them although some may have been withdrawn in that part.",
)


@click.command()
@click.argument("target", metavar="[DIR]", required=False, type=click.Path(path_type=Path))
@click.option(
    "--since",
    metavar="PREVIOUS",
    type=click.Path(path_type=Path, file_okay=False),
    help="Take an incremental backup, with only the records since this backup. If PREVIOUS is a folder of backups,"
    " the newest one in it is used.",
)
@output_option
@folder_option
def backup(*, target: Path | None, since: Path | None, output: str, folder: ClusterFolder) -> None:
    """Back up the databases, cluster.yaml, users.json, the certificates and the shell's outbox to DIR.

    All databases are from one consistent snapshot, and the backup is audited before the command ends. Payments
    continue during a backup. Either all nodes must be running, or none. DIR must be new or empty; the default is
    backups/TIME, next to cluster.yaml.

    A full backup copies and audits the whole history. An incremental backup copies and audits only the new
    records. To restore it, you also need every earlier backup back to the last full one, so keep them together.

    A backup contains keys, webhook secrets and password hashes: protect it like the cluster itself, and keep it
    on another disk. It does not contain logs.

    \b
    Examples:
      cluster backup
      cluster backup /mnt/backup/monday
      cluster backup /mnt/backup/tuesday --since /mnt/backup/monday
      cluster backup --since backups
    """
    from orchestrator.config.cluster_yaml import load_config
    from orchestrator.ops.audit import describe_money, describe_verdict
    from orchestrator.ops.backup import announce_backup, relative_users_path, take_backup
    from orchestrator.ops.manifest import find_newest

    config = load_config(folder.config)
    target = (target or folder.root / "backups" / f"{datetime.now(UTC):%Y-%m-%dT%H-%M-%SZ}").absolute()
    previous = find_newest(since) if since else None
    report = take_backup(config, target, previous)
    announce_backup(config)
    extent = f"continues {previous.path} to" if previous else "has"
    payments = pluralize(report.decisions, "transaction")
    lines = [
        f"{target} {extent} {payments}, money {describe_money(report)}; {': '.join(describe_verdict(report))}.",
        "It contains keys and password hashes: protect it like the cluster itself. It does not contain logs.",
    ]
    if config.deployment and config.deployment.is_operator_copy:
        lines[1] = (
            "It contains password hashes and webhook secrets, but no keys or logs:"
            " restore it in the cluster's own folder."
        )
    elif not relative_users_path(config):
        lines.append(f"It does not contain {config.users} either, which is outside the cluster's folder.")
    print_result(
        output,
        "\n".join(lines),
        backup=str(target),
        previous=str(previous.path) if previous else None,
        is_incremental=report.is_incremental,
        decisions=report.decisions,
        entries=report.entries,
    )


@click.command()
@click.argument("source", metavar="DIR", type=click.Path(path_type=Path, exists=True, file_okay=False))
@by_option
@_uncertain_access_option
@output_option
@folder_option
@click.pass_context
def restore(
    ctx: click.Context, *, source: Path, actor: str, choice: str | None, output: str, folder: ClusterFolder
) -> None:
    """Replace this cluster's databases with those of the backup in DIR. The replaced files are kept.

    The cluster must be down. Every payment made after the backup is undone, even if its payer was notified of
    success: clients resend only payments that have no final outcome. If only one node's database is lost, use
    `cluster recover`, which loses no payment.

    DIR may be an incremental backup, if the earlier backups of its chain are next to it. The files are compared
    with the checksums that were recorded when they passed their audit. A backup of release 1.0 or 1.1 has no
    checksums, and is audited instead.

    The current cluster.yaml, users.json and certificates stay, so whatever was revoked stays so. A folder that has
    never been started gets those of the backup. Later changes of users and API keys, revocations of mandates and
    cancellations of payment requests are repeated, from the gateway's present database or from its commit log.
    If neither is complete, the command changes nothing until you pass --uncertain-access. On a new machine,
    therefore copy the folder commit-log of the stopped cluster first. All sessions end.

    Webhook endpoints and their secrets become those of the backup. A bank with its own ledger does not vote
    until `cluster reconcile BANK --correct` has undone the later payments there too.

    \b
    Examples:
      cluster restore backups/2026-12-01T03-00-00Z
      cluster init new && cd new && cp -a /mnt/old/commit-log . && cluster restore /mnt/backup/monday
    """
    from msgspec import to_builtins

    from nodes.recovery.access import AccessChoice
    from orchestrator.config.cluster_yaml import load_config
    from orchestrator.ops.audit import describe_money
    from orchestrator.ops.restore import restore_backup

    require_here(ctx, folder, "`cluster init` creates one for a new cluster; to replace")
    contents, chain, previous_files, includes_configuration, previous_databases, access, unrestored = (
        restore_backup(folder, source, actor, AccessChoice(choice) if choice else None)
    )
    what = "databases, configuration and certificates" if includes_configuration else "databases"
    payments = pluralize(contents.decisions, "transaction")
    lines = [
        f"Restored the {what} from {source}: {payments}, money {describe_money(contents)}.",
        _verification_note(chain),
        "Everything after that backup is lost; clients resend only payments that have no final outcome.",
    ]
    if includes_configuration:
        lines.append(
            "Certificates that were revoked after the backup are valid again: repeat `cluster certs revoke`."
        )
    lines.append(
        f"Later changes were repeated for {pluralize(access.changed, 'user')}, and later endings of mandates and"
        f" payment requests: {access.endings:,}."
    )
    if access.reopened_accounts:
        lines.append(
            "These accounts were frozen or closed after the backup, and are open again:"
            f" {_first_names(access.reopened_accounts)}. Repeat `cluster account freeze` for each."
        )
    lines += _access_notes(to_builtins(access))
    lines += (
        f"{bank} reported records that no database accepts ({escape_unprintable(reason)}), so its ledger is empty."
        f" Before you start the cluster, run `cluster recover {bank} --reason WHY`, and investigate that bank."
        for bank, reason in unrestored.items()
    )
    lines += map(_reconciliation_note, contents.own_ledgers)
    if ClusterFolder(source).database(API).exists():
        lines.append("Webhook endpoints are those of the backup: users must repeat later deletions and rotations.")
    lines += (f"The previous data of {node} is in {place}." for node, place in previous_databases.items())
    config = load_config(folder.config)
    lines += (
        _delivery_note(bank, folder.database(bank))
        for bank in config.remote_banks
        if not config.banks[bank].database
    )
    next_step = "Next: `cluster recover`." if unrestored else _next_step(folder)
    lines.append(f"The previous files are in {previous_files}. {next_step}")
    print_result(
        output,
        "\n".join(lines),
        unrestored_banks=unrestored,
        verified_backups=list(map(str, chain)),
        previous_files=str(previous_files),
        previous_databases=previous_databases,
        decisions=contents.decisions,
        entries=contents.entries,
        includes_configuration=includes_configuration,
        access=to_builtins(access),
        own_ledgers=contents.own_ledgers,
    )
    if unrestored:
        sys.exit(FAILED)


@click.command()
@click.argument("node", type=fold_node, shell_complete=complete_node)
@click.option("--reason", required=True, help="The reason; recorded permanently, and shown by every audit.")
@by_option
@click.option(
    "--own-ledger/--built-in-ledger",
    default=None,
    help="Which of them the bank has.  [default: as the records show]",
)
@_uncertain_access_option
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
    choice: str | None,
    dry_run: bool,
    bank_files: tuple[tuple[str, Path], ...],
    output: str,
    folder: ClusterFolder,
) -> None:
    """Rebuild the database of NODE, the gateway or a bank, after it was lost or replaced by an old copy.

    The cluster must be down. An existing database is kept next to the new one. If the
    existing one is corrupt, move it elsewhere first. If the latest database still exists, put it back instead.

    A bank's ledger is rebuilt from the gateway's decisions. That needs no other bank's database, so several
    banks can be recovered one after another. One with its own ledger then needs `cluster reconcile --correct`.

    The gateway's database is rebuilt by replaying its commit log, and is checked against the latest ledgers of
    all banks. With an intact log, the result is exact. If the log is damaged, incomplete or missing, the command
    says how far it can be trusted, and changes nothing until you pass --uncertain-access. It then takes the
    missing payments from the banks. A payment that all of its banks still hold stays in doubt until
    `cluster indoubt resolve`. If you have deleted old segments of the log, first copy state/gateway.db from a
    backup that covers them.

    \b
    Examples:
      cluster recover HDFC --reason "disk lost" --dry-run
      cluster recover gateway --reason "disk lost"
    """
    from nodes.recovery.access import AccessChoice
    from orchestrator.config.cluster_yaml import load_config
    from orchestrator.ops.audit import refuse_stale_files
    from orchestrator.ops.restore import recover_node

    config, files = load_config(folder.config), dict(bank_files)
    _require_node(node, config.nodes)
    refuse_stale_files(config, needs_logs=node == GATEWAY)
    chosen = AccessChoice(choice) if choice else None
    result = recover_node(
        config, node, files, actor=actor, reason=reason, dry_run=dry_run, own_ledger=own_ledger, choice=chosen
    )
    counts = f"{result['committed']:,} committed and {result['declined']:,} declined transactions"
    if node == GATEWAY:
        source = f"the commit log in {result['commit_log']}" if result["commit_log"] else "the existing database"
        known = f"{result['replayed']:,} transactions from {source}"
        at_banks = f"{counts} from the banks' ledgers"
        counts = (
            known if not result["uncertain"] else f"{known}, and {at_banks}" if result["replayed"] else at_banks
        )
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


def _verification_note(chain: Sequence[Path]) -> str:
    if not chain:
        return "The backup has no checksums, so it was given a full audit."
    checked = f"the full backup {chain[0]} and {pluralize(len(chain) - 1, 'incremental backup')}"
    return f"The files of {checked if chain[1:] else 'the backup'} are as they were audited."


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


def _first_names(names: Sequence[str]) -> str:
    return ", ".join(names[:_NAMES_SHOWN]) + (" and others (see -o json)" if names[_NAMES_SHOWN:] else "")


def _access_notes(result: Mapping[str, Any]) -> Iterator[str]:
    from msgspec import convert

    from nodes.recovery.access import UncertainAccess

    yield "All users must log in again."
    if names := result["without_password"]:
        yield f"The current passwords of {_first_names(names)} are lost: set new ones with `cluster user passwd`."
    if result["uncertain"]:
        uncertain = convert(result["uncertain"], UncertainAccess)
        yield uncertain.describe()
        yield (
            "All of them are revoked. Set passwords with `cluster user passwd`, and run `cluster user enable` for"
            " users who log in at a provider."
            if uncertain.is_revoked
            else "All of them stay in force. Repeat what was withdrawn in that part, which the audit log may show."
        )


def _gateway_recovery_notes(result: Mapping[str, Any]) -> Iterator[str]:
    yield from (
        _lossy_recovery_notes(result)
        if result["uncertain"]
        else ["The commit log is complete, so the result is exact."]
    )
    yield from (f"unknown: {payment}" for payment in result["unknown"])
    if result["unknown"]:
        yield "Unknown payments stay in doubt: run `cluster up`, then `cluster indoubt ls` and `resolve`."


def _lossy_recovery_notes(result: Mapping[str, Any]) -> Iterator[str]:
    yield from _access_notes(result)
    yield (
        "A payment of the missing part that was declined before it reached a bank is attempted again if it is"
        " resent. Tell users not to submit the payments and files of that time again."
    )
    yield "Enrolments and removals of that time are lost too: each bank must check `cluster customer ls`."
    yield "If a settlement window is lost, what it still owes is in the open one: check `cluster settlement ls`."
    for number, is_settled in result["windows"].items():
        yield (
            f"Window {number} now stands for the lost windows that were settled."
            if is_settled
            else f"Window {number} has a settlement in doubt: resolve that, then settle the window again."
        )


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
