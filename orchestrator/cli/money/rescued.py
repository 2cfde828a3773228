"""`cluster account rescued` and `mark-cash`: the deposits and withdrawals that have lost their mark as cash."""

import json
from collections.abc import Sequence
from zoneinfo import ZoneInfo

import click

from interbank.money import format_money
from orchestrator.cli.options import by_option, folder_option, output_option
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.console import render_table
lazy from interbank.deadlines import deadlines
lazy from interbank.v1.cash_pb2 import ListRescuedRequest, MarkCashRequest, RescuedTransaction
lazy from orchestrator.admin.client import connect_gateway
lazy from orchestrator.config.cluster_yaml import load_config

_FIELDS = "transaction_id", "account", "name", "amount_minor", "currency", "is_cash", "marked_by"


@click.command()
@output_option
@folder_option
def rescued(*, output: str, folder: ClusterFolder) -> None:
    """List the deposits and withdrawals that a recovery has rescued.

    A bank's ledger does not record whether they were paid in cash, so they count as cash only once you have marked
    them with `cluster account mark-cash`. The list omits cashiers, payouts and imported bank transfers.

    \b
    Examples:
      cluster account rescued
    """
    config = load_config(folder.config)
    with connect_gateway(config) as gateway:
        pages = gateway.pages(ListRescuedRequest(), deadlines.slow_call_s)
        transactions = [transaction for page in pages for transaction in page.transactions]
    _print(transactions, output, ZoneInfo(config.time_zone))


@click.command("mark-cash")
@click.argument("transaction_ids", metavar="ID...", nargs=-1, required=True)
@click.option("--undo", is_flag=True, help="Remove the mark, because the transactions were not paid in cash.")
@click.option("--reason", required=True, help="The reason for this change. It is recorded in the audit log.")
@by_option
@output_option
@folder_option
def mark_cash(
    *, transaction_ids: Sequence[str], undo: bool, reason: str, actor: str, output: str, folder: ClusterFolder
) -> None:
    """Mark rescued deposits and withdrawals as paid in cash.

    Each ID is a transaction ID from `cluster account rescued`. No money moves, and repeating the command changes
    nothing. The reconciliation then counts the transactions as cash.

    \b
    Examples:
      cluster account mark-cash txn_a4LSIGpbi6Ct8G7AHR0AAEBvcGVyYXRvcuYS1g --reason "receipt 17"
    """
    config = load_config(folder.config)
    request = MarkCashRequest(transaction_ids=transaction_ids, is_cash=not undo, actor=actor, reason=reason)
    with connect_gateway(config) as gateway:
        marked = gateway.call(request, deadlines.slow_call_s)
    _print(marked.transactions, output, ZoneInfo(config.time_zone))


def _print(transactions: Sequence[RescuedTransaction], output: str, zone: ZoneInfo) -> None:
    if output == "json":
        documents = [
            {name: getattr(transaction, name) for name in _FIELDS}
            | {"recorded_at": transaction.recorded_at.ToJsonString()}
            for transaction in transactions
        ]
        click.echo(json.dumps({"transactions": documents}))
        return
    rows = [["ID", "TIME", "ACCOUNT", "AMOUNT", "CASH"]]
    for transaction in transactions:
        time = f"{transaction.recorded_at.ToDatetime(zone):%Y-%m-%d %H:%M}"
        amount = format_money(transaction.amount_minor, transaction.currency)
        rows.append(
            [transaction.transaction_id, time, transaction.account, amount, "yes" if transaction.is_cash else "no"]
        )
    click.echo("\n".join(render_table(rows)) if transactions else "No deposit or withdrawal has been rescued.")
