"""`cluster account deposit-statement`."""

import sys
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from pathlib import Path
from typing import Any, NoReturn

import click

from interbank.money import format_amount, format_money
from interbank.typed_amounts import read_amount
from nodes.common.progress import Progress
from orchestrator.cli.money.funding_files import ask
from orchestrator.cli.options import by_option, folder_option, output_option
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.console import print_result
from orchestrator.output.errors import DECLINED, FAILED, OK
lazy from interbank import ClientError
lazy from interbank.deadlines import deadlines
lazy from interbank.v1.bank_statement_pb2 import (
    BankTransfer,
    ImportStatementRequest,
    PreviewStatementRequest,
    PreviewStatementResponse,
    StatementCorrection,
    StatementRefusal,
    StatementRefusalCode,
)
lazy from interbank.v1.operator_pb2 import GetStatusRequest
lazy from nodes.bank_statements.transfers import (
    Transfers,
    count_and_total,
    describe_early,
    describe_payout_faults,
    describe_skipped,
    describe_state,
    group_transfers,
    parse_difference,
    request_import,
)
lazy from nodes.bank_statements.upload import read_upload
lazy from nodes.core.closed_loop.bank_transfers import State
lazy from orchestrator.admin.client import AdminClient, connect_gateway
lazy from orchestrator.admin.registry.users import confirm
lazy from orchestrator.config.cluster_yaml import load_config

_PROGRESS_INTERVAL_S = 2.0


@click.command("deposit-statement")
@click.argument("files", nargs=-1, required=True, type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option(
    "--correct",
    metavar="AMOUNT",
    help="Import a refused statement, and record this difference, which the refusal names. Its new credits are"
    " listed for staff instead of being credited. Requires --reason.",
)
@click.option("--reason", help="The reason for the correction. It is recorded permanently.")
@click.option(
    "--earlier-cash",
    metavar="AMOUNT",
    help="How much of the cash desks' cash was paid into the account before its first imported statement.",
)
@click.option("--dry-run", is_flag=True, help="Show what would be credited, but move no money.")
@click.option("-y", "--yes", is_flag=True, help="Do not ask for confirmation.")
@by_option
@output_option
@folder_option
def deposit_statement(
    *,
    files: tuple[Path, ...],
    correct: str | None,
    reason: str | None,
    earlier_cash: str | None,
    dry_run: bool,
    yes: bool,
    actor: str,
    output: str,
    folder: ClusterFolder,
) -> None:
    """Import bank statements, and credit the members' top-ups.

    FILES are camt.053 or camt.052 files, or ZIP files of them, for the real account whose IBAN a bank has in
    cluster.yaml. They must lead from the recorded balance to their closing balance. Each transfer is credited
    once, so statements may overlap, and you can repeat the command after an interruption. It never credits a
    transfer that was declined or left unmatched before. Staff resolve those in the console, under Top-ups.

    The exit code is 1 if a file is unreadable or the statement is refused, and nothing is imported then. It is 3
    if the statement has a transfer that staff must still resolve, or lacks an entry that an earlier statement had
    for the same dates and that no correction explains. Otherwise it is 0, even if nothing was new.

    \b
    Examples:
      cluster account deposit-statement statements.zip --yes
      cluster account deposit-statement may.xml --correct=-4.90 --reason "The bank omits its fee"
    """
    config = load_config(folder.config)
    earlier_cash_minor = _parse(earlier_cash, read_amount, config.currency, "--earlier-cash")
    query = _read_query(files, correct, reason, config.currency)
    with connect_gateway(config) as gateway:
        preview = confirm(lambda: gateway.call(query, deadlines.bulk_call_s))
        before = after = group_transfers(preview.transfers)
        for transfer in preview.missing:
            click.echo(
                f"WARNING: an earlier statement had an entry that this one lacks: {_describe(transfer)}", err=True
            )
        if preview.HasField("refusal"):
            _refuse(preview.refusal, output, config.currency)
        _show_preview(preview, before, config.currency)
        if (preview.has_news or earlier_cash_minor is not None) and not dry_run:
            if not yes:
                ask("Import the statement?")
            request = request_import(query.statement, preview.transfers, query.correction if correct else None)
            request.actor = actor
            if earlier_cash_minor is not None:
                request.earlier_cash_minor = earlier_cash_minor
            after = _import(gateway, request, len(before.due))
    _report(before, after, preview.missing, output, config.currency)
    needs_staff = after.unmatched or after.to_dismiss or preview.lacks_unexplained_entry
    sys.exit(DECLINED if needs_staff and not dry_run else OK)


def _parse(text: str | None, parse: Callable[[str, str], int], currency: str, option: str) -> int | None:
    try:
        return None if text is None else parse(text, currency)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint=option) from None


def _read_query(
    files: Iterable[Path], correct: str | None, reason: str | None, currency: str
) -> PreviewStatementRequest:
    if (correct is None) != (reason is None):
        raise click.UsageError("pass --correct and --reason together")
    difference_minor = _parse(correct, parse_difference, currency, "--correct")
    correction = None
    if difference_minor is not None and reason is not None:
        correction = StatementCorrection(difference_minor=difference_minor, reason=reason)
    try:
        # A pipe cannot be read twice.
        statement = read_upload((str(file), file if file.is_file() else file.read_bytes()) for file in files)
    except ValueError as error:
        raise click.ClickException(f"nothing was imported: {error}") from None
    return PreviewStatementRequest(statement=statement, correction=correction)


def _refuse(refusal: StatementRefusal, output: str, currency: str) -> NoReturn:
    lines = [f"Error: nothing was imported: {refusal.message}"]
    if refusal.is_correctable:
        amount = format_amount(refusal.difference_minor, currency).replace(",", "")
        lines.append(f"If the bank has no better file, repeat the command with --correct={amount} --reason TEXT.")
    click.echo("\n".join(lines), err=True)
    if output == "json":
        code = StatementRefusalCode.Name(refusal.code).removeprefix("STATEMENT_REFUSAL_CODE_").lower()
        fields = {name: getattr(refusal, name) for name in ("message", "difference_minor", "is_correctable")}
        print_result(output, "", refusal={"code": code, **fields})
    sys.exit(FAILED)


def _show_preview(preview: PreviewStatementResponse, groups: Transfers, currency: str) -> None:
    if preview.starts_account:
        click.echo(
            "this import starts the account, so top-ups of earlier days can only be listed afterwards", err=True
        )
    click.echo(f"credited earlier: {_total(groups.credited, currency)}", err=True)
    click.echo(f"to credit: {_total(groups.due, currency)}", err=True)
    if faults := describe_payout_faults(transfer.state for transfer in groups.to_dismiss):
        click.echo(f"WARNING: {faults}", err=True)
    if skipped := describe_skipped(preview.skipped_days):
        click.echo(f"WARNING: {skipped}", err=True)
    if groups.early_minor:
        click.echo(describe_early(groups.early_minor, currency), err=True)


def _report(
    before: Transfers, after: Transfers, missing: Iterable[BankTransfer], output: str, currency: str
) -> None:
    earlier = {transfer.id for transfer in before.credited}
    credited = [transfer for transfer in after.credited if transfer.id not in earlier]
    lines = [_describe(transfer) for transfer in (*after.due, *after.ignored, *after.to_dismiss, *after.unmatched)]
    lines.append(f"unmatched: {_total(after.unmatched, currency)}")
    lines.append(f"credited: {_total(credited, currency)}" if credited else "no money was moved")
    groups = {**after._asdict(), "credited": credited, "credited_earlier": before.credited, "missing": missing}
    print_result(output, "\n".join(lines), **{name: list(map(_to_json, rows)) for name, rows in groups.items()})


def _import(gateway: AdminClient, request: ImportStatementRequest, count: int) -> Transfers:
    """Import a statement, and show meanwhile about how many of the ``count`` transfers that were due are done."""

    # Members' payments count too. Only another preview would be exact, and it costs as much as the import.
    def count_commits() -> int:
        return gateway.call(GetStatusRequest()).gateway.committed

    with Progress(total=count) as progress, ThreadPoolExecutor(1) as thread:
        progress.update("importing the statement")
        before = confirm(count_commits)
        call = thread.submit(confirm, lambda: gateway.call(request, deadlines.bulk_call_s))
        while wait([call], _PROGRESS_INTERVAL_S).not_done:
            with suppress(ClientError):  # The import reports the error if it lasts.
                done = min(max(count_commits() - before, 0), count)
                progress.update(f"about {done:,} of {count:,} transfers are done", done)
    return group_transfers(call.result().transfers)


def _total(transfers: Iterable[BankTransfer], currency: str) -> str:
    return count_and_total((transfer.entry.amount_minor for transfer in transfers), currency)


def _describe(transfer: BankTransfer) -> str:
    """Return one line without the payer's name and text, because a daily job's output is kept in logs."""
    entry = transfer.entry
    amount = format_money(entry.amount_minor if entry.is_credit else -entry.amount_minor, entry.currency)
    subject = " ".join(filter(None, [entry.booking_date, amount, entry.account]))
    return f"{subject}: {describe_state(transfer.state, transfer.reason)}"


def _to_json(transfer: BankTransfer) -> dict[str, Any]:
    entry, fields = transfer.entry, ("booking_date", "amount_minor", "currency", "is_credit", "account")
    about = {"id": transfer.id, "state": State(transfer.state).name.lower()}
    return about | {field: getattr(entry, field) for field in fields} | {"transaction_id": transfer.transaction_id}
