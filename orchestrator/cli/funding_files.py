"""`cluster account deposit-file` and `cluster account withdraw-file`."""

import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from interbank.money import format_money
from interbank.names import payment_id_from_key
from nodes.core.models import Kind, Reason
from orchestrator.cli.options import by_option, folder_option, ignore_column_option, output_option
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.console import Progress, print_result
from orchestrator.output.errors import DECLINED, OK

if TYPE_CHECKING:
    from orchestrator.admin.funding_file import Plan, Row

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


def _parse_reason(text: str) -> str:
    from orchestrator.admin.funding_file import parse_reason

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
    @ignore_column_option
    @click.option("--dry-run", is_flag=True, help="Check the file and show its totals, but move no money.")
    @click.option("-y", "--yes", is_flag=True, help="Do not ask for confirmation.")
    @by_option
    @output_option
    @folder_option
    def command(
        *, file: Path, dry_run: bool, yes: bool, output: str, folder: ClusterFolder, **options: Any
    ) -> None:
        from orchestrator.admin.client import connect_gateway
        from orchestrator.admin.funding_file import FundingFile
        from orchestrator.config.cluster_yaml import load_config

        config = load_config(folder.config)
        with connect_gateway(config) as gateway:
            batch = FundingFile(config, gateway, kind, options["key"])
            with Progress() as progress:
                progress.update("checking the file")
                plan = batch.read(file, options["encoding"], options["reason"], options["ignored_columns"])
            click.echo("\n".join(_preview(verb, plan, config.currency)), err=True)
            if dry_run or not plan.rows:
                how = "give the rows new ids" if plan.has_row_ids else "use a new --id"
                advice = "" if plan.rows or not plan.earlier_minor else f"; to {verb} again, {how}"
                print_result(output, f"no money was moved{advice}", **_to_json(plan, [], {}))
                return
            if not yes:
                _ask(f"{verb.capitalize()} {_total([row.amount_minor for row in plan.rows], config.currency)}?")
            with Progress(count := len(plan.rows)) as progress:

                def show(done: int) -> None:
                    # A pipe receives a line for each new message.
                    progress.update(f"{done - done % _PROGRESS_ROWS:,} of {count:,} rows are done", done)

                declined = batch.run(options["actor"], show)
        committed = [row.amount_minor for row in plan.rows if row not in declined]
        lines = [
            f"{file}, line {row.line}: {row.account} declined: {_describe_decline(reason)}"
            for row, reason in declined.items()
        ]
        lines.append(f"committed: {_total(committed, config.currency)}")
        if declined:
            lines.append("remove the cause of each decline, and repeat the command with the same --id")
        print_result(output, "\n".join(lines), **_to_json(plan, committed, declined))
        sys.exit(DECLINED if declined else OK)

    return command


def _describe_decline(reason: Reason) -> str:
    if reason is Reason.BALANCE_LIMIT_EXCEEDED:
        return "the bank would exceed its ceiling"
    return reason.name.lower().replace("_", " ")


def _total(amounts_minor: Sequence[int], currency: str) -> str:
    count = len(amounts_minor)
    return f"{format_money(sum(amounts_minor), currency)} in {count:,} {'row' if count == 1 else 'rows'}"


def _preview(verb: str, plan: "Plan", currency: str) -> list[str]:
    lines = [f"WARNING: {warning}" for warning in plan.warnings]
    if plan.earlier_minor:
        lines.append(f"completed earlier: {_total(plan.earlier_minor, currency)}")
    if plan.empty:
        lines.append(f"accounts with nothing available: {plan.empty:,}")
    lines.append(f"to {verb}: {_total([row.amount_minor for row in plan.rows], currency)}")
    for bank in sorted({row.account.partition("@")[2] for row in plan.rows}):
        amounts_minor = [row.amount_minor for row in plan.rows if row.account.endswith(f"@{bank}")]
        lines.append(f"  at {bank}: {_total(amounts_minor, currency)}")
    if largest := max(plan.rows, key=lambda row: row.amount_minor, default=None):
        lines.append(f"  largest: {format_money(largest.amount_minor, currency)} on line {largest.line}")
    return lines


def _to_json(plan: "Plan", committed_minor: Sequence[int], declined: Mapping["Row", Reason]) -> dict[str, Any]:
    return {
        "planned_minor": sum(row.amount_minor for row in plan.rows),
        "committed_minor": sum(committed_minor),
        "earlier_minor": sum(plan.earlier_minor),
        "declined": [
            {"line": row.line, "account": row.account, "reason": reason.name.lower()}
            for row, reason in declined.items()
        ],
        "warnings": plan.warnings,
    }


def _ask(question: str) -> None:
    try:
        if click.confirm(question, err=True):
            return
    except click.Abort:
        click.echo(err=True)
    raise click.ClickException("no money was moved: confirm the totals, or pass --yes")


deposit_file = _make_command(
    "deposit",
    Kind.DEPOSIT,
    summary="Add money to the accounts in a CSV file.",
    amounts="Amounts may have a decimal comma.",
    example="january.csv --id allowance-2027-01 --reason allowance",
)
withdraw_file = _make_command(
    "withdraw",
    Kind.WITHDRAWAL,
    summary="Take money out of the accounts in a CSV file.",
    amounts="The amount `all` withdraws everything that is available.",
    example="guests.csv --id festival-2027 --reason payout",
)
