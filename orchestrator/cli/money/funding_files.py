"""`cluster account deposit-file` and `cluster account withdraw-file`."""

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click

from interbank.money import format_money
from interbank.names import payment_id_from_key
from nodes.common.progress import Progress
from nodes.core.funding.batches import describe_largest
from nodes.core.list_limits import COMMAND_ROWS_MAX
from nodes.core.models import Kind, Reason
from nodes.presentation.declines import explain_decline
from orchestrator.cli.options import by_option, folder_option, ignore_column_option, output_option
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.console import print_result
from orchestrator.output.errors import DECLINED, OK
lazy from interbank.v1.funding_pb2 import FundingResult
lazy from nodes.spreadsheets.command_files import command_choices, open_list
lazy from nodes.spreadsheets.funding_file import parse_reason, read_funding_file
lazy from orchestrator.admin.client import connect_gateway
lazy from orchestrator.admin.money.funding_file import Plan, preview_file, run_plan
lazy from orchestrator.config.cluster_yaml import load_config

_PROGRESS_ROWS = 100
_HELP = """{summary}

FILE has the columns `account` and `amount`, and optionally `id`, `reason` and `currency`. {amounts} The command
shows the totals, and asks before it moves any money. If FILE has errors or an unknown column, no money is moved.

If you repeat the command with the same `--id`, it skips the completed rows, even if you have corrected or
reordered the file. With a new `--id`, every row counts again, unless FILE has the column `id`. That column
identifies a row in all batches, so files can overlap.

The exit code is 0 if every row is completed, and 3 if a row is declined.

\b
Examples:
  cluster account {verb}-file {example}
"""
cash_option = click.option(
    "--cash", "is_cash", is_flag=True, help="The money is paid in cash, and counts as cash in the reconciliation."
)


def _parse_reason(text: str) -> str:
    return parse_reason(text)


def _make_command(verb: str, kind: Kind, **texts: str) -> click.Command:
    @click.command(f"{verb}-file", help=_HELP.format(verb=verb, **texts))
    @click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))
    @click.option(
        "--id",
        "key",
        type=payment_id_from_key,
        required=True,
        metavar="KEY",
        help="The idempotency key of this batch, which can be any text, such as allowance-2027-01.",
    )
    @click.option(
        "--reason",
        type=_parse_reason,
        required=True,
        metavar="TEXT",
        help="The reason for the rows that have none of their own. The owners of the accounts see it.",
    )
    @click.option(
        "--encoding",
        default="",
        metavar="NAME",
        help="The character encoding of FILE, such as windows-1252. The default is UTF-8.",
    )
    @click.option(
        "--rows-are-new", is_flag=True, help="Confirm that rows are new, although equal ones had other ids."
    )
    @cash_option
    @ignore_column_option
    @click.option("--dry-run", is_flag=True, help="Check the file and show its totals, but move no money.")
    @click.option("-y", "--yes", is_flag=True, help="Do not ask for confirmation.")
    @by_option
    @output_option
    @folder_option
    def command(
        *, file: Path, dry_run: bool, yes: bool, output: str, folder: ClusterFolder, **options: Any
    ) -> None:
        config = load_config(folder.config)
        with connect_gateway(config) as gateway:
            with Progress() as progress:
                progress.update("checking the file")
                with open_list(file) as data:
                    content = read_funding_file(
                        data,
                        kind,
                        config.currency,
                        options["reason"],
                        banks=config.banks,
                        choices=command_choices(options["encoding"], options["ignored_columns"]),
                        rows_max=COMMAND_ROWS_MAX,
                    )
                for row in content.rows:
                    row.is_cash = options["is_cash"]
                plan = preview_file(
                    gateway, kind, options["key"], content, file, rows_are_new=options["rows_are_new"]
                )
            click.echo("\n".join(_preview(verb, plan, config.currency)), err=True)
            if dry_run or not plan.rows:
                how = "give the rows new ids, and use a new --id" if plan.has_row_ids else "use a new --id"
                advice = "" if plan.rows or not plan.earlier_minor else f"; to {verb} again, {how}"
                print_result(output, f"no money was moved{advice}", **_to_json(plan, [], []))
                return
            if not yes:
                ask(f"{verb.capitalize()} {_total([row.amount_minor for row in plan.rows], config.currency)}?")
            count = len(plan.rows)
            with Progress(total=count) as progress:

                def show(done: int) -> None:
                    # A pipe receives a line for each new message.
                    progress.update(f"{done - done % _PROGRESS_ROWS:,} of {count:,} rows are done", done)

                declined = run_plan(gateway, plan, options["actor"], show)
        declined_lines = {result.row.line for result in declined}
        committed = [row.amount_minor for row in plan.rows if row.line not in declined_lines]
        lines = [
            f"{file}, line {result.row.line}: {result.row.account} declined: {explain_decline(result.reason)}"
            for result in declined
        ]
        lines.append(f"committed: {_total(committed, config.currency)}")
        if declined:
            lines.append("remove the cause of each decline, and repeat the command with the same --id")
        print_result(output, "\n".join(lines), **_to_json(plan, committed, declined))
        sys.exit(DECLINED if declined else OK)

    return command


def _total(amounts_minor: Sequence[int], currency: str) -> str:
    count = len(amounts_minor)
    return f"{format_money(sum(amounts_minor), currency)} in {count:,} {'row' if count == 1 else 'rows'}"


def _preview(verb: str, plan: Plan, currency: str) -> list[str]:
    lines = [f"WARNING: {warning}" for warning in plan.warnings]
    if plan.earlier_minor:
        lines.append(f"completed earlier: {_total(plan.earlier_minor, currency)}")
    if plan.empty:
        lines.append(f"accounts with nothing available: {plan.empty:,}")
    lines.append(f"to {verb}: {_total([row.amount_minor for row in plan.rows], currency)}")
    for bank in sorted({row.account.partition("@")[2] for row in plan.rows}):
        amounts_minor = [row.amount_minor for row in plan.rows if row.account.endswith(f"@{bank}")]
        lines.append(f"  at {bank}: {_total(amounts_minor, currency)}")
    if amounts := [(row.account, row.amount_minor) for row in plan.rows]:
        lines.append(f"  largest sum: {describe_largest(amounts, currency)}")
    return lines


def _to_json(plan: Plan, committed_minor: Sequence[int], declined: Sequence[FundingResult]) -> dict[str, Any]:
    return {
        "planned_minor": sum(row.amount_minor for row in plan.rows),
        "committed_minor": sum(committed_minor),
        "earlier_minor": sum(plan.earlier_minor),
        "declined": [
            {"line": result.row.line, "account": result.row.account, "reason": Reason(result.reason).name.lower()}
            for result in declined
        ],
        "warnings": plan.warnings,
    }


def ask(question: str) -> None:
    """Ask before money moves. Raises `click.ClickException` unless the operator agrees."""
    try:
        if click.confirm(question, err=True):
            return
    except click.Abort:
        click.echo(err=True)
    raise click.ClickException("no money was moved: confirm the totals, or pass --yes")


deposit_file = _make_command(
    "deposit",
    Kind.DEPOSIT,
    summary="Add money to the accounts in a CSV file or a workbook.",
    amounts="Amounts may have a decimal comma.",
    example="january.csv --id allowance-2027-01 --reason allowance",
)
withdraw_file = _make_command(
    "withdraw",
    Kind.WITHDRAWAL,
    summary="Take money out of the accounts in a CSV file or a workbook.",
    amounts="The amount `all` withdraws everything that is available.",
    example="guests.csv --id festival-2027 --reason payout",
)
