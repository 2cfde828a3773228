"""`cluster settlement`: show what the banks owe each other, and close and settle settlement windows."""

import json
import sys
from collections.abc import Iterator, Sequence
from itertools import islice
from pathlib import Path

import click
lazy from tenacity import Retrying, retry_if_exception_type, stop_after_delay, wait_fixed

from interbank.csv_writer import CsvWriter, Dialect
from interbank.names import normalize_bank
from nodes.common.errors import CommandError
from orchestrator.cli.options import Group, by_option, dialect_option, folder_option, output_option
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.console import print_result
from orchestrator.output.errors import AUDIT_FAILED, INCOMPLETE, sigterm_as_ctrl_c
lazy from interbank import ClientError, Unavailable, retry
lazy from interbank.deadlines import deadlines
lazy from interbank.feed import STATEMENT_TIMEOUT_S
lazy from interbank.money import format_money
lazy from interbank.v1.bank_statement_pb2 import ResolveTransferRequest, TransferDisposition
lazy from interbank.v1.settlement_pb2 import (
    CloseWindowRequest,
    GetWindowRequest,
    ListWindowAccountsRequest,
    SettleDebtRequest,
    SettleWindowRequest,
    Window,
    WindowBalance,
)
lazy from nodes.common.files import atomic_write
lazy from nodes.common.progress import show_waiting
lazy from nodes.core.settlement import check_positions
lazy from nodes.presentation.settlement import (
    ACCOUNT_COLUMNS,
    accounts_to_rows,
    can_record_more,
    describe_debt,
    report_to_json,
    summary_to_json,
)
lazy from orchestrator.admin.client import AdminClient, connect_gateway
lazy from orchestrator.admin.money.settlement import (
    current_settlement,
    describe_balances,
    describe_positions,
    describe_report,
    describe_windows,
    list_windows,
)
lazy from orchestrator.config.cluster_yaml import load_config

_NUMBER = click.IntRange(1, sys.maxsize)
_ANSWERS = "settlement", "other-debit", "own-money", "cash-paid-in", "sent-back", "deposited-by-hand"


class _SettlementGroup(Group):
    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        is_default = not args or (args[0].startswith("-") and args[0] not in ctx.help_option_names)
        return super().parse_args(ctx, ["positions", *args] if is_default and not ctx.resilient_parsing else args)


@click.group(cls=_SettlementGroup)
def settlement() -> None:
    """Show and settle the amounts that the banks owe each other.

    A payment between two banks leaves the payer's bank in debt to the payee's bank. These debts accumulate in the
    open settlement window. You close the window, the banks pay each other outside the cluster, and you or the
    creditors then confirm that the debts are paid.

    Without a subcommand, this command runs `cluster settlement positions`.
    """


@settlement.command()
@output_option
@folder_option
def positions(*, output: str, folder: ClusterFolder) -> None:
    """Show the net amount that each bank owes or is owed, and that has not been settled yet.

    A positive position is the amount that the other banks owe this bank, and a negative position is the amount
    that this bank owes them. The positions are read from the banks' clearing accounts in one consistent snapshot,
    so they should sum to zero. If there are more than ten banks, use `-o wide` to see the amount between each pair
    of banks.

    If a bank is unavailable, the command shows the other banks' positions, which then need not sum to zero.

    The exit code is 8 if two banks disagree on their debts, 9 if a bank could not be read, and otherwise 0.

    \b
    Examples:
      cluster settlement
      cluster settlement positions -o json
    """
    result = current_settlement(load_config(folder.config))
    click.echo(
        json.dumps(result.to_json())
        if output == "json"
        else "\n".join(describe_positions(result, wide=output == "wide"))
    )
    if result.absent:
        click.echo(f"Not read or checked: {', '.join(result.absent)}. See `cluster status`.", err=True)
    if imbalances := check_positions(result.positions, result.absent):
        click.echo("\n".join(imbalances), err=True)
        sys.exit(AUDIT_FAILED)
    if result.absent:
        sys.exit(INCOMPLETE)


@settlement.command()
@click.option(
    "-n",
    "count",
    metavar="COUNT",
    default=20,
    show_default=True,
    type=_NUMBER,
    help="The maximum number of settlement windows to list.",
)
@output_option
@folder_option
def ls(*, count: int, output: str, folder: ClusterFolder) -> None:
    """List the settlement windows, newest first.

    \b
    Examples:
      cluster settlement ls -n 100
    """
    with _connect(folder) as gateway:
        windows = list(islice(list_windows(gateway), count))
    document = {"windows": [summary_to_json(each) for each in windows]}
    click.echo(json.dumps(document) if output == "json" else "\n".join(describe_windows(windows)))


@settlement.command()
@click.argument("number", metavar="[WINDOW]", type=_NUMBER, required=False)
@output_option
@folder_option
def show(*, number: int | None, output: str, folder: ClusterFolder) -> None:
    """Show the report of a settlement window.

    The report contains each bank's transfers, deposits, withdrawals and closing balance, and the amounts that the
    banks must pay each other. WINDOW is the number of the window, as shown by `cluster settlement ls`.
    The default is the open window.

    \b
    Examples:
      cluster settlement show 7 -o json
    """
    with _connect(folder) as gateway:
        report = gateway.call(GetWindowRequest(number=number or 0, include_balances=True), deadlines.slow_call_s)
    _print(report.window, output, report.balances)


@settlement.command()
@click.argument("number", metavar="WINDOW", type=_NUMBER)
@click.argument("path", metavar="FILE", type=click.Path(dir_okay=False, path_type=Path))
@dialect_option
@output_option
@folder_option
def export(*, number: int, path: Path, dialect: Dialect, output: str, folder: ClusterFolder) -> None:
    """Write a CSV file with a row for each account in a settlement window.

    A row contains the account's opening balance, the money that came in and went out, and its closing balance.
    WINDOW is the number of the window, as shown by `cluster settlement ls`. The name of FILE must end in `.csv`.
    The file is created or replaced only when it is complete, and only its owner can read it.

    \b
    Examples:
      cluster settlement export 7 january.csv --dialect de
    """
    if path.suffix.lower() != ".csv":  # The rename would also replace cluster.yaml or /dev/stdout.
        raise click.BadParameter(f"must end in .csv, such as window-{number}.csv", param_hint="FILE")

    def encode(gateway: AdminClient) -> Iterator[bytes]:
        writer = CsvWriter(ACCOUNT_COLUMNS, dialect, with_bom=True)
        for page in gateway.pages(ListWindowAccountsRequest(number=number), STATEMENT_TIMEOUT_S):
            yield "".join(writer.encode(accounts_to_rows(number, page))).encode()
        yield writer.finish().encode()

    with _connect(folder) as gateway:
        if not gateway.call(GetWindowRequest(number=number)).window.HasField("closed_at"):
            click.echo(f"Window {number} is still open, so its figures can change.", err=True)
        with sigterm_as_ctrl_c(), show_waiting(f"reading the accounts of window {number}"):
            atomic_write(path, encode(gateway))
    print_result(output, f"Wrote the accounts of window {number} to {path}.", window=number, path=str(path))


@settlement.command()
@click.argument("number", metavar="[WINDOW]", type=_NUMBER, required=False)
@by_option
@output_option
@folder_option
def close(*, number: int | None, actor: str, output: str, folder: ClusterFolder) -> None:
    """Close the open settlement window, and show its report.

    Payments are not interrupted. New payments go into the next window.

    WINDOW is the number of the open window. If that window is already closed, the command only shows its report,
    so it is safe to repeat. Without WINDOW, the command asks before it closes the open window. Without a terminal,
    WINDOW is required.

    \b
    Examples:
      cluster settlement close
      cluster settlement close 7 -o json
    """
    with _connect(folder) as gateway:
        number = number or _confirm_closing(gateway.call(GetWindowRequest()).window)
        # A gateway that has started without one of its banks closes no window until its grace period has ended.
        retrying = Retrying(
            retry=retry_if_exception_type(Unavailable),
            stop=stop_after_delay(deadlines.startup_grace_s),
            wait=wait_fixed(0.5),
            reraise=True,
        )
        try:
            response = retrying(gateway.call, CloseWindowRequest(number=number, actor=actor))
        except (ClientError, KeyboardInterrupt) as error:
            if not isinstance(error, ClientError) or retry.is_transient(error):
                repeat = f"`cluster settlement close {number}`, which cannot close the next window"
                click.echo(f"The gateway has not confirmed the closing. Repeat the command as {repeat}.", err=True)
            raise
        try:
            query = GetWindowRequest(number=number, include_balances=True)
            balances = list(gateway.call(query, deadlines.slow_call_s).balances)
        except ClientError as error:  # Failing would invite a repeat, which would close the next window.
            balances = []
            click.echo(f"The balances are missing ({error}). Run `cluster settlement show {number}`.", err=True)
    if response.replayed:
        click.echo(f"Window {response.window.number} was already closed; nothing has changed.", err=True)
    _print(response.window, output, balances, replayed=response.replayed)


@settlement.command()
@click.argument("number", metavar="WINDOW", type=_NUMBER)
@click.option(
    "--reference",
    required=True,
    help="A reference that identifies the transfers with which the banks paid each other outside the cluster. It"
    " is recorded permanently, and every bank with an open debt or claim in the window can read it.",
)
@by_option
@output_option
@folder_option
def settle(*, number: int, reference: str, actor: str, output: str, folder: ClusterFolder) -> None:
    """Record that the banks have paid the debts of a closed settlement window outside the cluster.

    WINDOW is the number of the window, as shown by `cluster settlement ls`. Settling a window removes its debts
    from the banks' positions. Each pair of banks settles its debts in the order of the windows. If a bank is
    unavailable, the command settles the other banks' debts, and lists the debts that must wait. A debt that is
    already settled keeps its reference. To settle only one debt, use `cluster settlement confirm`.

    It is safe to repeat the command. If it was interrupted, it continues where it stopped.

    The exit code is 0 if the window is settled, and 1 otherwise.

    \b
    Examples:
      cluster settlement settle 7 --reference "RTGS 2026-12-18/4711"
    """
    with _connect(folder) as gateway:
        response = gateway.call(
            SettleWindowRequest(number=number, reference=reference, actor=actor), deadlines.slow_call_s
        )
    if response.remaining:
        remaining = "".join(f"\n  {describe_debt(each)}: {each.error}" for each in response.remaining)
        _print(response.window, output, replayed=False)
        advice = "; run the same command again to record the rest" if can_record_more(response) else ""
        raise CommandError(f"window {number} is not settled yet{advice}:{remaining}")
    if response.replayed:
        click.echo(f"Window {number} was already settled; nothing has changed.", err=True)
    _print(response.window, output, replayed=response.replayed)


@settlement.command()
@click.argument("number", metavar="WINDOW", type=_NUMBER)
@click.argument("debtor", type=normalize_bank)
@click.argument("creditor", type=normalize_bank)
@click.option(
    "--reference",
    required=True,
    help="A reference that identifies the transfer with which the debtor has paid. It is recorded permanently, and"
    " both banks can read it.",
)
@by_option
@output_option
@folder_option
def confirm(
    *, number: int, debtor: str, creditor: str, reference: str, actor: str, output: str, folder: ClusterFolder
) -> None:
    """Record that one debt of a closed settlement window has been paid outside the cluster.

    DEBTOR is the bank that has paid CREDITOR, as shown by `cluster settlement show WINDOW`. This frees the
    debtor's cap without waiting for the other banks, and cannot be undone. Two banks settle their debts in the
    order of the windows. The window is settled together with its last debt.

    It is safe to repeat the command. The debt keeps the reference with which it was first confirmed.

    \b
    Examples:
      cluster settlement confirm 7 ICICI HDFC --reference "RTGS 4711"
    """
    request = SettleDebtRequest(number=number, debtor=debtor, creditor=creditor, reference=reference, actor=actor)
    with _connect(folder) as gateway:
        response = gateway.call(request, deadlines.slow_call_s)
    if response.replayed:
        click.echo("This debt was already settled; nothing has changed.", err=True)
    _print(response.window, output, replayed=response.replayed)


@settlement.command()
@click.argument("entry_id", metavar="ENTRY")
@click.option(
    "--as",
    "answer",
    type=click.Choice(_ANSWERS),
    default="settlement",
    show_default=True,
    help="What the entry is. To correct a mark, choose `other-debit` for a debit, or what else a credit was.",
)
@click.option("--reason", required=True, help="The reason for the mark. It is recorded permanently.")
@by_option
@output_option
@folder_option
def mark(*, entry_id: str, answer: str, reason: str, actor: str, output: str, folder: ClusterFolder) -> None:
    """Mark an entry of a bank statement as the transfer that settles debts between banks.

    Mark both the debtor's debit and the creditor's credit, before or after `cluster settlement settle`. No money
    moves, and the reconciliation no longer counts the amount twice. A marked credit can never be credited to a
    member. A reversal, or an entry that concerns a payout, cannot be marked. It is safe to repeat the command.

    ENTRY is an ID from `cluster books --bank NAME -o wide`, with `--line other_debits` for a debit, or with
    `--line waiting_credits` for a credit.

    \b
    Examples:
      cluster settlement mark ENTRY --reason "Window 7"
      cluster settlement mark ENTRY --as other-debit --reason "It was the rent"
    """
    disposition = TransferDisposition.Value(f"TRANSFER_DISPOSITION_{answer.upper().replace('-', '_')}")
    request = ResolveTransferRequest(id=entry_id, disposition=disposition, reason=reason, actor=actor)
    with _connect(folder) as gateway:
        transfer = gateway.call(request, deadlines.slow_call_s).transfer
    entry = transfer.entry
    subject = f"{'credit' if entry.is_credit else 'debit'} of {format_money(entry.amount_minor, entry.currency)}"
    text = f"The {subject} that {transfer.bank} has on {entry.booking_date} is marked as: {answer}."
    print_result(output, text, id=transfer.id, bank=transfer.bank, marked_as=answer)


def _confirm_closing(window: Window) -> int:
    """Return the number of the open window once a person has agreed to close it, which cannot be undone."""
    if not sys.stdin.isatty():
        raise click.UsageError(
            "without a terminal, give the window's number, so that a repeat cannot close the next window:"
            f" the open window is {window.number}"
        )
    click.echo(describe_report(window)[0], err=True)
    if not click.confirm(f"Close window {window.number} for good?", err=True):
        raise CommandError("no window was closed")
    return window.number


def _connect(folder: ClusterFolder) -> AdminClient:
    return connect_gateway(load_config(folder.config))


def _print(window: Window, output: str, balances: Sequence[WindowBalance] = (), **fields: object) -> None:
    if output == "json":
        click.echo(json.dumps(report_to_json(window, balances) | fields))
    else:
        click.echo("\n".join(describe_report(window) + describe_balances(balances)))
