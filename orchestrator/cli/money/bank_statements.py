"""`cluster account deposit-statement`."""

import sys
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from interbank.money import format_money
from orchestrator.cli.money.funding_files import ask
from orchestrator.cli.options import by_option, folder_option, output_option
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.console import Progress, print_result
from orchestrator.output.errors import DECLINED, OK

if TYPE_CHECKING:
    from interbank.v1.bank_statement_pb2 import BankTransfer, ImportStatementRequest
    from nodes.bank_statements.transfers import Transfers
    from orchestrator.admin.client import AdminClient

_PROGRESS_INTERVAL_S = 2.0


@click.command("deposit-statement")
@click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option("--dry-run", is_flag=True, help="Show what would be credited, but move no money.")
@click.option("-y", "--yes", is_flag=True, help="Do not ask for confirmation.")
@by_option
@output_option
@folder_option
def deposit_statement(
    *, file: Path, dry_run: bool, yes: bool, actor: str, output: str, folder: ClusterFolder
) -> None:
    """Credit the members' top-ups on a bank statement.

    FILE is a camt.053 statement of the real account whose IBAN a bank has in cluster.yaml. Each transfer is
    credited once, so statements may overlap, and you can repeat the command after an interruption, or after
    removing the cause of a decline. Staff resolve the unmatched transfers in the console, under Top-ups.

    The exit code is 3 if the statement has a transfer that staff must still resolve, or if it lacks a credit that
    an earlier statement had for the same dates. Otherwise it is 0.

    \b
    Examples:
      cluster account deposit-statement statement.xml --yes
    """
    from nodes.bank_statements.camt import read_bank_statement
    from nodes.bank_statements.transfers import describe_retries, group_transfers, request_import
    from orchestrator.admin.client import connect_gateway
    from orchestrator.admin.registry.users import confirm
    from orchestrator.config.cluster_yaml import load_config

    config = load_config(folder.config)
    try:
        statement = read_bank_statement(file.read_bytes())
    except ValueError as error:
        raise click.ClickException(f"{file}: {error}") from None
    with connect_gateway(config) as gateway:
        preview = confirm(lambda: gateway.preview_statement(statement))
        before = after = group_transfers(preview.transfers)
        for transfer in preview.missing:
            click.echo(
                f"WARNING: an earlier statement had a credit that this one lacks: {_describe(transfer)}", err=True
            )
        click.echo(f"credited earlier: {_total(before.credited, config.currency)}", err=True)
        click.echo(f"to credit: {_total(before.due, config.currency)}", err=True)
        if before.retried_minor:
            click.echo(describe_retries(before.retried_minor, config.currency), err=True)
        if before.has_news and not dry_run:
            if not yes:
                ask("Import the statement?")
            request = request_import(statement, preview.transfers)
            request.actor = actor
            after = _import(gateway, request, len(before.due))
    earlier = {transfer.id for transfer in before.credited}
    credited = [transfer for transfer in after.credited if transfer.id not in earlier]
    lines = [_describe(transfer) for transfer in (*after.due, *after.ignored, *after.to_dismiss, *after.unmatched)]
    lines.append(f"unmatched: {_total(after.unmatched, config.currency)}")
    lines.append(f"credited: {_total(credited, config.currency)}" if credited else "no money was moved")
    groups = {
        **after._asdict(),
        "credited": credited,
        "credited_earlier": before.credited,
        "missing": preview.missing,
    }
    print_result(output, "\n".join(lines), **{name: list(map(_to_json, rows)) for name, rows in groups.items()})
    sys.exit(DECLINED if (after.unmatched or after.to_dismiss or preview.missing) and not dry_run else OK)


def _import(gateway: "AdminClient", request: "ImportStatementRequest", count: int) -> "Transfers":
    """Import a statement, and show meanwhile how many of the ``count`` transfers that were due are done."""
    from interbank import ClientError
    from nodes.bank_statements.transfers import group_transfers
    from orchestrator.admin.registry.users import confirm

    with Progress(count) as progress, ThreadPoolExecutor(1) as thread:
        progress.update("importing the statement")
        call = thread.submit(confirm, lambda: gateway.import_statement(request))
        while wait([call], _PROGRESS_INTERVAL_S).not_done:
            with suppress(ClientError):  # The import reports the error if it lasts.
                done = count - len(group_transfers(gateway.preview_statement(request.statement).transfers).due)
                progress.update(f"{done:,} of {count:,} transfers are done", done)
    return group_transfers(call.result().transfers)


def _total(transfers: Iterable["BankTransfer"], currency: str) -> str:
    from nodes.bank_statements.transfers import count_and_total

    return count_and_total((transfer.entry.amount_minor for transfer in transfers), currency)


def _describe(transfer: "BankTransfer") -> str:
    """Return one line without the payer's name and text, because a daily job's output is kept in logs."""
    from nodes.bank_statements.transfers import describe_state

    entry = transfer.entry
    amount = format_money(entry.amount_minor if entry.is_credit else -entry.amount_minor, entry.currency)
    subject = " ".join(filter(None, [entry.booking_date, amount, entry.account]))
    return f"{subject}: {describe_state(transfer.state, transfer.reason)}"


def _to_json(transfer: "BankTransfer") -> dict[str, Any]:
    from nodes.core.closed_loop.bank_transfers import State

    entry, fields = transfer.entry, ("booking_date", "amount_minor", "currency", "is_credit", "account")
    about = {"id": transfer.id, "state": State(transfer.state).name.lower()}
    return about | {field: getattr(entry, field) for field in fields} | {"transaction_id": transfer.transaction_id}
