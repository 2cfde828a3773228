"""`cluster bank report` and `cluster bank payments`."""

import json
import sys
import tempfile
from collections.abc import Iterable
from datetime import date, datetime, timedelta
from itertools import islice
from typing import Any
from zoneinfo import ZoneInfo

import click

from interbank.csv_writer import Dialect
from nodes.common.errors import CommandError
from nodes.common.local_time import parse_time, resolve_time, set_zone
from orchestrator.cli.bank.connection import bank_options, connect
from orchestrator.cli.options import PAYMENT_ID, RECEIPT_REFERENCE, dialect_option
from orchestrator.output.errors import AUDIT_FAILED
lazy from interbank.v1.member_bank_pb2 import (
    GetBankReportRequest,
    GetBankStatusRequest,
    GetBankStatusResponse,
    ListBankPaymentsRequest,
)
lazy from orchestrator.admin.bank.client import BankClient
lazy from orchestrator.admin.bank.items import Item, encode_csv, encode_json, encode_table, fetch_items
lazy from orchestrator.admin.bank.report import ItemCheck, describe_report, report_to_json

_NUMBER = click.IntRange(1, sys.maxsize)
_CHUNK_CHARACTERS = 65_536
_LATEST = 50
"""The length of a table of payments that no filter limits."""
_output_option = click.option(
    "-o",
    "--output",
    type=click.Choice(["table", "wide", "json", "csv"]),
    default="table",
    show_default=True,
    help="The output format. `table` is for people to read, `wide` adds each item's reference in the bank's own"
    " ledger, `json` is for scripts, and `csv` is for spreadsheets.",
)


@click.command("report")
@click.argument("window", metavar="[WINDOW]", type=_NUMBER, required=False)
@click.option(
    "--items",
    "with_items",
    is_flag=True,
    help="Also list the transactions behind the totals. A CSV file always consists of these items.",
)
@_output_option
@dialect_option
@bank_options
def bank_report(*, window: int | None, with_items: bool, output: str, dialect: Dialect, **options: Any) -> None:
    """Show the bank's part of a settlement window, and the transactions behind it.

    The report contains what the bank has sent to each other bank and received from it, and the resulting debt or
    claim. WINDOW is the number of the window. The default is the window that closed last, or the open window if
    none has closed yet.

    The command checks that the items add up to the report, and exits with 8 if they do not.

    \b
    Examples:
      cluster bank report
      cluster bank report 7 --items -o json
      cluster bank report 7 -o csv
    """
    with connect(**options) as gateway:
        status = _ask_about_bank(gateway)
        report = gateway.call(GetBankReportRequest(window=window or status.position.open_window - 1))
        document = report_to_json(report, status.bank, status.currency)
        if output in ("table", "wide"):
            click.echo("\n".join(describe_report(report, status.bank, status.currency)) + "\n" * with_items)
        elif output == "json" and not with_items:
            click.echo(json.dumps(document))
        if not (with_items or output == "csv"):
            return
        request = ListBankPaymentsRequest(window=report.window, page_token=report.items_page_token)
        check = ItemCheck(report, status.bank)
        items = fetch_items(gateway, request, status.bank, status.currency, needs_all=True)
        _print(check.count(items), document, output, dialect)
    if banks := check.list_differing_banks():
        click.echo(
            f"The items with {', '.join(banks)} do not add up to the report. Ask the operator whether the gateway"
            " has lost records of this window.",
            err=True,
        )
        sys.exit(AUDIT_FAILED)


@click.command("payments")
@click.option("--window", type=_NUMBER, metavar="NUMBER", help="List only this settlement window.")
@click.option(
    "--account", default="", metavar="USER", help="List only the transactions of this customer of the bank."
)
@click.option(
    "--reference",
    type=RECEIPT_REFERENCE,
    default="",
    metavar="DIGITS",
    help="List only the transactions with these six digits on their receipt, such as 664-846.",
)
@click.option(
    "--id",
    "transaction_id",
    type=PAYMENT_ID,
    metavar="ID",
    help="List only the transaction with this transaction ID, or those with this payment ID, which is the first"
    " word of a reference in the bank's own ledger.",
)
@click.option(
    "--since",
    type=parse_time,
    metavar="TIME",
    help="List only the transactions from this time on. Give a date or a time in the cluster's time zone, such as"
    " 2026-01-31 or '2026-01-31 10:00', or an age such as 2h or 7d.",
)
@click.option(
    "--until",
    type=parse_time,
    metavar="TIME",
    help="List only the transactions before this time. A date includes that whole day.",
)
@click.option(
    "--all",
    "include_all",
    is_flag=True,
    help="Also list what no report counts: declines, authorizations, deposits, withdrawals, settlements and"
    " changes to accounts.",
)
@click.option(
    "-n",
    "--limit",
    type=_NUMBER,
    metavar="COUNT",
    help=f"List only this many of the newest matches. By default, all are listed, except that a table without any"
    f" filter shows the newest {_LATEST}.",
)
@_output_option
@dialect_option
@bank_options
def bank_payments(
    *,
    window: int | None,
    account: str,
    reference: str,
    transaction_id: str | None,
    since: date | None,
    until: date | None,
    include_all: bool,
    limit: int | None,
    output: str,
    dialect: Dialect,
    **options: Any,
) -> None:
    """List the transactions in which the bank took part, newest first.

    These are the payments, captures, refunds and reversals of the bank's customers. A transaction must match every
    filter that you give. Memos are shown only if the operator has set `memos: true` for this bank.

    \b
    Examples:
      cluster bank payments --account carol --since 30d
      cluster bank payments --reference 664-846
      cluster bank payments --window 7 --all -o csv
    """
    has_filter = any((window, account, reference, transaction_id, since, until))
    if limit is None and output in ("table", "wide") and not has_filter:
        limit = _LATEST
        click.echo(
            f"At most the newest {limit} transactions are shown. Use a filter or --limit for more.", err=True
        )
    with connect(**options) as gateway:
        status = _ask_about_bank(gateway)
        from_us, before_us = _resolve_period(since, until)
        request = ListBankPaymentsRequest(
            page_size=min(limit or 0, 2**32 - 1),
            window=window or 0,
            account=account,
            short_reference=reference,
            transaction_id=transaction_id or "",
            decided_from_us=from_us,
            decided_before_us=before_us,
            include_all=include_all,
        )
        items = islice(fetch_items(gateway, request, status.bank, status.currency), limit)
        _print(items, {"bank": status.bank}, output, dialect)


def _ask_about_bank(gateway: BankClient) -> GetBankStatusResponse:
    """Return the bank's status, and adopt the cluster's time zone, which the bank's directory does not know."""
    status = gateway.call(GetBankStatusRequest())
    set_zone(ZoneInfo(status.time_zone))
    return status


def _resolve_period(since: date | None, until: date | None) -> tuple[int, int]:
    """Return the first microsecond of the period and the first after it, each 0 if there is no such limit."""

    def to_us(value: date | None) -> int:
        return max(1, round(resolve_time(value).timestamp() * 1_000_000)) if value else 0

    if until and not isinstance(until, datetime):
        until += timedelta(days=1)
    from_us, before_us = to_us(since), to_us(until)
    if before_us and before_us <= from_us:
        raise CommandError("--until must be later than --since")
    return from_us, before_us


def _print(items: Iterable[Item], document: dict[str, object], output: str, dialect: Dialect) -> None:
    """Print the items once all have arrived, so that a failure cannot leave a list that looks complete."""
    if output == "json":
        pieces = encode_json(document, items)
    elif output == "csv":
        pieces = encode_csv(items, dialect)
    else:
        pieces = encode_table(items, is_wide=output == "wide")
    with tempfile.TemporaryFile("w+", encoding="utf-8", newline="") as spool:
        spool.writelines(pieces)
        spool.seek(0)
        while text := spool.read(_CHUNK_CHARACTERS):
            # A CSV file is in UTF-8, whatever the terminal's encoding is.
            click.echo(text.encode() if output == "csv" else text, nl=False)
