"""`cluster books`: print or sign the reconciliation of a bank's real money, or list the items of a line."""

import json
import re
import sys
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import tzinfo
from itertools import chain
from zoneinfo import ZoneInfo

import click
from click.shell_completion import CompletionItem

from interbank.csv_writer import CsvWriter, Dialect, Row
from interbank.names import fold_bank
from nodes.common.errors import CommandError
from orchestrator.cli.options import by_option, complete_node, dialect_option, folder_option
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.errors import AUDIT_FAILED
lazy from interbank.deadlines import deadlines
lazy from interbank.v1.reconciliation_pb2 import (
    GetReconciliationRequest,
    ListReconciliationItemsRequest,
    ListReconciliationItemsResponse,
    SignReconciliationRequest,
)
lazy from interbank.v1.settlement_pb2 import GetWindowRequest, Window
lazy from nodes.common.progress import show_waiting
lazy from nodes.presentation import reconciliation as words
lazy from nodes.presentation.reconciliation import LINES, Report, month_of
lazy from nodes.presentation.signatures import describe_signature, list_obstacles, signing_to_json
lazy from orchestrator.admin.client import AdminClient, connect_gateway
lazy from orchestrator.admin.money.books import describe_changes, describe_items, describe_report
lazy from orchestrator.admin.money.settlement import list_windows
lazy from orchestrator.config.cluster_yaml import load_config


def _parse_period(text: str) -> str:
    if not re.fullmatch(r"now|[1-9][0-9]{0,17}|[0-9]{4}-[0-9]{2}", text):
        raise ValueError("write a month such as 2027-01, the number of a closed window, or `now`")
    return text


def _parse_line(name: str) -> str:
    if name not in LINES:
        raise ValueError(f"choose one of {', '.join(LINES)}")
    return name


def _complete_line(_context: click.Context, _parameter: click.Parameter, incomplete: str) -> list[CompletionItem]:
    return [CompletionItem(name, help=line.label) for name, line in LINES.items() if name.startswith(incomplete)]


@click.command()
@click.argument("period", type=_parse_period, default="now")
@click.option(
    "--bank",
    type=fold_bank,
    metavar="NAME",
    shell_complete=complete_node,
    help="The bank whose reconciliation is printed. It is required if the cluster has several banks.",
)
@click.option(
    "--line",
    type=_parse_line,
    metavar="NAME",
    shell_complete=_complete_line,
    help="List the items of this line, such as `other_deposits`. The reconciliation shows each line's name.",
)
@click.option("--sign", is_flag=True, help="Sign the closed period, so that its figures never change.")
@click.option(
    "--allow-unresolved",
    is_flag=True,
    help="Sign although bank transfers or gaps between statements cannot be resolved yet.",
)
@click.option("-y", "--yes", is_flag=True, help="Sign without asking for confirmation.")
@by_option
@click.option(
    "-o",
    "--output",
    type=click.Choice(["table", "wide", "json", "csv"]),
    default="table",
    show_default=True,
    help="The output format. `table` is for people to read, `wide` adds explanations or IDs, `json` is for"
    " scripts, and `csv` is for a spreadsheet program.",
)
@dialect_option
@folder_option
def books(
    *,
    period: str,
    bank: str | None,
    line: str | None,
    sign: bool,
    allow_unresolved: bool,
    yes: bool,
    actor: str,
    output: str,
    dialect: Dialect,
    folder: ClusterFolder,
) -> None:
    """Print the treasurer's reconciliation: what a bank owes, what it holds, and why the two differ.

    The bank owes the balances of its members and stalls, and holds its real bank account and the cash. The console
    shows the same figures under Reconciliation.

    PERIOD is a closed month such as 2027-01, the number of a closed settlement window, or `now`, which is the
    default. All figures are cumulative, from the cluster's start to the end of that period.

    With --sign, the command shows the figures, asks for confirmation, and signs exactly those. A signed period is
    always printed as it was signed, and any later change of its records is reported on standard error.

    The exit code is 8 if the reasons do not add up to the surplus, and otherwise 0, even for a shortfall.

    \b
    Examples:
      cluster books
      cluster books 2027-01 -o csv > january.csv
      cluster books 2027-01 --sign
      cluster books --line other_deposits
    """
    if sign and line:
        raise click.UsageError("a signature covers all lines: omit --line")
    if sign and period == "now":
        raise click.UsageError("the present is still open, so it cannot be signed: name a closed month or window")
    if not sign and (allow_unresolved or yes):
        raise click.UsageError("--allow-unresolved and --yes apply only to --sign")
    config = load_config(folder.config)
    if not bank and len(config.banks) > 1:
        raise click.UsageError(f"choose a bank with --bank: {', '.join(config.banks)}")
    zone, bank = ZoneInfo(config.time_zone), bank or next(iter(config.banks), "")
    with connect_gateway(config) as gateway:
        window = _find_window(gateway, period, zone)
        number = window.number if window else 0
        if sign and window and not window.HasField("closed_at"):
            raise CommandError(f"window {number} is still open, so it cannot be signed: wait until it has closed")
        code = words.line_code(line or "cash_in_drawers")
        request = ListReconciliationItemsRequest(bank=bank, window=number, line=code)
        if line:
            _print_items(gateway.pages(request, deadlines.slow_call_s), output, dialect)
            return
        with show_waiting("adding up the records"):
            figures = gateway.call(GetReconciliationRequest(bank=bank, window=number), deadlines.slow_call_s)
        report = words.Report(figures, words.name_period(window, zone, figures.last_date))
        if sign:
            report = _sign(gateway, report, actor, allow_unresolved=allow_unresolved, is_confirmed=yes)
        pages = () if window else gateway.pages(request, deadlines.slow_call_s)
        drawers = [item for page in pages for item in page.items]
    if output == "json":
        document = report.to_json() | signing_to_json(report)
        click.echo(json.dumps(document | {"drawers": [*map(words.item_to_json, drawers)]}))
    elif output == "csv":
        _print_csv(words.LINE_COLUMNS, report.to_rows(), dialect)
    else:
        click.echo("\n".join(describe_report(report, drawers, wide=output == "wide")))
    for text in describe_changes(report):
        click.echo(text, err=True)
    if not report.agrees:
        click.echo(f"error: {report.check}", err=True)
        sys.exit(AUDIT_FAILED)


def _sign(
    gateway: AdminClient, report: Report, actor: str, *, allow_unresolved: bool, is_confirmed: bool
) -> Report:
    """Sign the figures of a report, and return the signed report."""
    figures, obstacles = report.figures, list_obstacles(report.figures)
    if figures.HasField("signature"):
        signed = describe_signature(figures.signature)
        click.echo(f"{report.period} was already signed; nothing has changed. {signed}", err=True)
        return report
    may_remain = all(obstacle.may_remain for obstacle in obstacles)
    if obstacles and not (may_remain and allow_unresolved):
        advice = " If that is not possible yet, pass --allow-unresolved." if may_remain else ""
        raise CommandError(f"nothing was signed. {' '.join(obstacle.text for obstacle in obstacles)}{advice}")
    if not is_confirmed:
        click.echo("\n".join(describe_report(report, [])), err=True)
        with suppress(click.Abort):
            is_confirmed = click.confirm("Sign these figures? This cannot be undone", err=True)
        if not is_confirmed:
            raise CommandError("nothing was signed: confirm the figures, or pass --yes")
    request = SignReconciliationRequest(
        bank=figures.bank,
        window=figures.window,
        fingerprint=figures.fingerprint,
        allow_unresolved=allow_unresolved,
        actor=actor,
    )
    return replace(report, figures=gateway.call(request, deadlines.slow_call_s).reconciliation)


def _find_window(gateway: AdminClient, period: str, zone: tzinfo) -> Window | None:
    if period == "now":
        return None
    if period.isdigit():
        return gateway.call(GetWindowRequest(number=int(period))).window
    for window in list_windows(gateway):
        if window.HasField("closed_at") and (month := month_of(window, zone)) and f"{month:%Y-%m}" == period:
            return window
    raise CommandError(
        f"the month {period} is still open, or no one window covers it: pass a number from `cluster settlement ls`"
    )


def _print_items(pages: Iterable[ListReconciliationItemsResponse], output: str, dialect: Dialect) -> None:
    if output == "json":
        click.echo(json.dumps({"items": [words.item_to_json(item) for page in pages for item in page.items]}))
    elif output == "csv":
        _print_csv(words.ITEM_COLUMNS, chain.from_iterable(map(words.items_to_rows, pages)), dialect)
    else:
        for text in describe_items(pages, wide=output == "wide"):
            click.echo(text)


def _print_csv(columns: Sequence[str], rows: Iterable[Row], dialect: Dialect) -> None:
    writer = CsvWriter(columns, dialect, with_bom=not sys.stdout.isatty())
    for text in writer.encode(rows):
        click.echo(text.encode(), nl=False)
    click.echo(writer.finish().encode(), nl=False)
