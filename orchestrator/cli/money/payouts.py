"""`cluster payout`: pay out stalls and members with one file for the real bank."""

import json
import os
import sys
import time
from pathlib import Path
from zoneinfo import ZoneInfo

import click

from interbank.csv_writer import Dialect
from interbank.names import fold_bank
from nodes.common.errors import CommandError
from orchestrator.cli.money import payout_evidence
from orchestrator.cli.money.funding_files import ask
from orchestrator.cli.options import Group, by_option, complete_node, dialect_option, folder_option, output_option
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.console import print_result
from orchestrator.output.errors import DECLINED
lazy from interbank.deadlines import deadlines
lazy from interbank.v1 import payout_pb2 as pb
lazy from interbank.v1.payout_pb2 import (
    PAYOUT_LEFT_OUT_RUN_FULL,
    PAYOUT_STATE_OPEN,
    AbandonPayoutRunRequest,
    GetPayoutRunRequest,
    ListPayoutsRequest,
    PayoutResolution,
    PayoutRun,
    PayoutState,
    PlanPayoutRunRequest,
    PreviewPayoutRunRequest,
    ResolvePayoutsRequest,
)
lazy from interbank.v1.reconciliation_pb2 import GetReconciliationRequest
lazy from nodes.common.files import atomic_write
lazy from nodes.core.closed_loop.payouts import UNSETTLED
lazy from nodes.presentation.payout_evidence import parse_loss
lazy from nodes.presentation.payouts import advise_upload
lazy from nodes.presentation.reconciliation import Report
lazy from orchestrator.admin.client import AdminClient, connect_gateway
lazy from orchestrator.admin.money import payouts
lazy from orchestrator.admin.registry.users import confirm
lazy from orchestrator.config.cluster_yaml import load_config

_RESOLUTIONS = "put-back", "paid-by-hand", "bank-paid", "bank-did-not-pay"
_out_option = click.option(
    "--out",
    "directory",
    type=click.Path(file_okay=False, writable=True, path_type=Path),
    required=True,
    metavar="DIR",
    help="The directory for the pain.001 file and the spreadsheet, which only you will be able to read.",
)


@click.group(cls=Group)
def payout() -> None:
    """Pay out stalls and members with one file for the real bank.

    A payout run withdraws the money from the wallets, and yields a pain.001 file and a spreadsheet. You upload the
    file to the real bank, and the next statement shows which payouts the bank has sent.
    """


for _command in (
    payout_evidence.check,
    payout_evidence.confirm_account,
    payout_evidence.confirm_correction,
    payout_evidence.dismiss,
    payout_evidence.resolve_debits,
):
    payout.add_command(_command)


@payout.command("run")
@click.option(
    "--stalls",
    "window",
    type=click.IntRange(1, sys.maxsize),
    metavar="WINDOW",
    help="Pay the stalls what they are owed for this closed settlement window.",
)
@click.option("--members", is_flag=True, help="Pay the members who have asked, and those who have left.")
@click.option(
    "--bank",
    type=fold_bank,
    metavar="NAME",
    shell_complete=complete_node,
    help="The bank whose accounts are paid out. It is required if the cluster has several banks.",
)
@click.option("--exclude", multiple=True, metavar="ACCOUNT", help="Leave this account out. It can be repeated.")
@click.option(
    "--execution-date",
    default="",
    metavar="YYYY-MM-DD",
    help="The day of the transfers, by which the bank must have the file. The default is today.",
)
@_out_option
@click.option("-y", "--yes", is_flag=True, help="Do not ask for confirmation.")
@click.option(
    "--no-order-waits",
    is_flag=True,
    help="Confirm for the first run after a recovery that no order waits at the real bank, and that none of the"
    " debits in `cluster payout check` has paid out money that is still in a wallet. --yes does not confirm that.",
)
@dialect_option
@by_option
@output_option
@folder_option
def run_payouts(
    *,
    window: int | None,
    members: bool,
    bank: str | None,
    exclude: tuple[str, ...],
    execution_date: str,
    directory: Path,
    yes: bool,
    no_order_waits: bool,
    dialect: Dialect,
    actor: str,
    output: str,
    folder: ClusterFolder,
) -> None:
    """Withdraw the money of the stalls or the members, and save the file for the bank.

    If the bank has an `iban`, first import its statements through yesterday. The command shows every payout, the
    unusual ones first, and asks before it moves money. If the cluster ships off site, it then waits for the next
    shipment. After an interruption, repeat the command, which finishes that run instead of planning another, or
    use `cluster payout abandon`.

    The exit code is 3 if a payout that you confirmed had to be left out, and 1 if there is nobody to pay.

    \b
    Examples:
      cluster payout run --stalls 12 --out payouts
      cluster payout run --members --exclude mallory@UNI --out payouts
    """
    if bool(window) == members:
        raise click.UsageError("pass either --stalls WINDOW or --members")
    config = load_config(folder.config)
    if not bank and len(config.banks) > 1:
        raise click.UsageError(f"choose a bank with --bank: {', '.join(config.banks)}")
    bank, zone = bank or next(iter(config.banks), ""), ZoneInfo(config.time_zone)
    with connect_gateway(config) as gateway:
        run = payouts.find_unfinished(gateway, bank, window or 0)
        _prepare(directory)
        confirmation = ""
        if run:
            if exclude or (execution_date and execution_date != run.execution_date):
                option = "--exclude" if exclude else "--execution-date"
                raise CommandError(f"the run {run.id} has already been started: finish it without {option}")
            click.echo(f"finishing the run {run.id}, whose file nobody has downloaded", err=True)
        else:
            query = pb.PreviewPayoutRunRequest(bank=bank, window=window or 0, excluded_accounts=exclude)
            run = _plan(gateway, query, execution_date, actor, zone)
            confirmation = payout_evidence.confirm_recovery(
                gateway, bank, zone, is_confirmed=no_order_waits, may_ask=not yes
            )
            if not yes:
                ask("Withdraw these amounts?")
        run = payouts.finish(gateway, run, actor, confirmation)
        request = pb.ListPayoutsRequest(run_id=run.id, states=[pb.PAYOUT_STATE_LEFT_OUT])
        if left_out := list(payouts.list_payouts(gateway, request)):
            click.echo("\n".join(payouts.describe_payouts(left_out, run.currency, zone, with_ids=False)), err=True)
        _save(gateway, run, directory, dialect, actor=actor, output=output, zone=zone)
    if left_out:
        sys.exit(DECLINED)


def _plan(
    gateway: AdminClient, query: PreviewPayoutRunRequest, execution_date: str, actor: str, zone: ZoneInfo
) -> PayoutRun:
    """Plan a run, and show its stored payouts, because exactly those will be carried out."""
    preview = gateway.call(query, deadlines.slow_call_s)
    if left_out := [row for row in preview.payouts if row.left_out not in (0, PAYOUT_LEFT_OUT_RUN_FULL)]:
        click.echo(
            "\n".join(payouts.describe_payouts(left_out, preview.run.currency, zone, with_ids=False)), err=True
        )
    request = PlanPayoutRunRequest(
        bank=query.bank,
        window=query.window,
        excluded_accounts=query.excluded_accounts,
        execution_date=execution_date,
        actor=actor,
    )
    run = gateway.call(request, deadlines.slow_call_s).run
    planned = list(payouts.list_payouts(gateway, ListPayoutsRequest(run_id=run.id)))
    lines = payouts.describe_payouts(planned, run.currency, zone, with_ids=False)
    lines.append(f"run {run.id}: {payouts.totals(run)}; unusual: {sum(bool(row.notes) for row in planned):,}")
    if waiting := preview.waiting.count:
        lines.append(
            f"The run is full. Repeat the command afterwards for the payouts that are waiting: {waiting:,}"
        )
    lines.append(Report(gateway.call(GetReconciliationRequest(bank=run.bank), deadlines.slow_call_s), "").verdict)
    click.echo("\n".join(lines), err=True)
    return run


def _prepare(directory: Path) -> None:
    """Make sure that the files can be saved, before money moves or a download is recorded."""
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    if not os.access(directory, os.W_OK | os.X_OK):
        raise CommandError(f"you cannot write to {directory}: choose another directory with --out")


def _save(
    gateway: AdminClient,
    run: PayoutRun,
    directory: Path,
    dialect: Dialect,
    *,
    actor: str,
    output: str,
    zone: ZoneInfo,
) -> None:
    rows = list(payouts.list_payouts(gateway, ListPayoutsRequest(run_id=run.id)))
    spreadsheet = directory / f"payouts-{run.id}.csv"
    response = payouts.download(gateway, run.id, actor)
    for line in payouts.describe_downloads(response.earlier_downloads, zone):
        click.echo(f"WARNING: {line}; make sure that the bank does not pay it twice", err=True)
    file = directory / response.file_name if response.content else None
    if file:
        atomic_write(file, response.content)
    payouts.save_spreadsheet(spreadsheet, run, rows, zone, dialect)
    advice = payouts.advise(file, spreadsheet, is_repeat=bool(response.earlier_downloads))
    if file:
        advice = f"{advise_upload(run, time.time_ns() // 1000, zone)}\n{advice}"
    print_result(
        output,
        f"run {run.id}: {payouts.totals(run)}\n{advice}",
        run=payouts.run_to_json(run),
        file=file and str(file),
        spreadsheet=str(spreadsheet),
        is_repeat=bool(response.earlier_downloads),
    )


@payout.command()
@click.argument("run_id", metavar="RUN")
@by_option
@output_option
@folder_option
def abandon(*, run_id: str, actor: str, output: str, folder: ClusterFolder) -> None:
    """End an interrupted run without withdrawing any more money.

    RUN is an ID from `cluster payout ls`. Its file will contain the payouts that have been withdrawn, and the
    others wait for the next run. The command works even while the bank is down.

    \b
    Examples:
      cluster payout abandon RUN
    """
    with connect_gateway(load_config(folder.config)) as gateway:
        request = AbandonPayoutRunRequest(run_id=run_id, actor=actor)
        run = confirm(lambda: gateway.call(request, payouts.PAYOUT_TIMEOUT_S)).run
    lines = [f"run {run.id}: {payouts.totals(run)}"]
    if payouts.count(run, PAYOUT_STATE_OPEN) and not run.downloads:
        lines.append(f"Save the file for the bank with `cluster payout download {run.id} --out DIR`.")
    print_result(output, "\n".join(lines), run=payouts.run_to_json(run))


@payout.command()
@click.argument("run_id", metavar="RUN")
@_out_option
@dialect_option
@by_option
@output_option
@folder_option
def download(
    *, run_id: str, directory: Path, dialect: Dialect, actor: str, output: str, folder: ClusterFolder
) -> None:
    """Save the file and the spreadsheet of a run.

    RUN is an ID from `cluster payout ls`. Every download gives the same file, and warns of the earlier downloads.
    The gateway refuses once a statement shows that the bank has executed the run, or one of its payouts has been
    resolved.

    \b
    Examples:
      cluster payout download RUN --out payouts
    """
    config = load_config(folder.config)
    with connect_gateway(config) as gateway:
        run = gateway.call(GetPayoutRunRequest(run_id=run_id)).run
        _prepare(directory)
        _save(gateway, run, directory, dialect, actor=actor, output=output, zone=ZoneInfo(config.time_zone))


@payout.command()
@output_option
@folder_option
def ls(*, output: str, folder: ClusterFolder) -> None:
    """List the payout runs, newest first.

    \b
    Examples:
      cluster payout ls
    """
    config = load_config(folder.config)
    with connect_gateway(config) as gateway:
        runs = list(payouts.list_runs(gateway))
    if output == "json":
        click.echo(json.dumps({"runs": [*map(payouts.run_to_json, runs)]}))
    else:
        click.echo("\n".join(payouts.describe_runs(runs, ZoneInfo(config.time_zone))))


@payout.command()
@click.argument("run_id", metavar="[RUN]", required=False)
@output_option
@folder_option
def show(*, run_id: str | None, output: str, folder: ClusterFolder) -> None:
    """List the payouts of a run, or all that have not reached their owners.

    RUN is an ID from `cluster payout ls`. Without it, the command lists the payouts that are owed, open, returned
    or in doubt.

    \b
    Examples:
      cluster payout show
      cluster payout show RUN -o json
    """
    config = load_config(folder.config)
    with connect_gateway(config) as gateway:
        run = gateway.call(GetPayoutRunRequest(run_id=run_id)).run if run_id else None
        unsettled = map(PayoutState.ValueType, UNSETTLED)
        request = ListPayoutsRequest(run_id=run_id) if run_id else ListPayoutsRequest(states=unsettled)
        rows = list(payouts.list_payouts(gateway, request))
    if output == "json":
        about = {"run": payouts.run_to_json(run)} if run else {}
        click.echo(json.dumps(about | {"payouts": [*map(payouts.payout_to_json, rows)]}))
        return
    lines = payouts.describe_payouts(rows, config.currency, ZoneInfo(config.time_zone))
    if run:
        lines += [payouts.totals(run), *payouts.describe_downloads(run.downloads, ZoneInfo(config.time_zone))]
    click.echo("\n".join(lines))


@payout.command()
@click.argument("resolution", type=click.Choice(_RESOLUTIONS), metavar="RESOLUTION")
@click.argument("payout_ids", metavar="[PAYOUT]...", nargs=-1)
@click.option("--run", "run_id", metavar="RUN", help="Resolve all open payouts of this run.")
@click.option("--cash", is_flag=True, help="With `paid-by-hand`: the money was paid in cash.")
@click.option(
    "--accept-loss",
    "loss",
    default="",
    metavar="AMOUNT",
    help="Record what the wallets lack of paid payouts in doubt as a loss. A refusal names the amount.",
)
@click.option(
    "--unrelated-debit",
    "debit_ids",
    multiple=True,
    metavar="ENTRY",
    help="State that this debit, which a refusal has named, has paid none of the payouts. It can be repeated.",
)
@click.option("--reason", required=True, help="Why you resolve the payouts. It is recorded permanently.")
@by_option
@output_option
@folder_option
def resolve(
    *,
    resolution: str,
    payout_ids: tuple[str, ...],
    run_id: str | None,
    cash: bool,
    loss: str,
    debit_ids: tuple[str, ...],
    reason: str,
    actor: str,
    output: str,
    folder: ClusterFolder,
) -> None:
    """Record what has become of payouts that the bank has rejected or returned.

    RESOLUTION is `put-back`, which deposits the money into the wallets again, or `paid-by-hand`. For payouts that
    are in doubt after a step back in time, it is `bank-paid` or `bank-did-not-pay`. Each PAYOUT is an ID from
    `cluster payout show`. Put an open payout back only when you are sure that the bank will not send it. Use
    `bank-paid` if it stays open because its debit includes a charge.

    \b
    Examples:
      cluster payout resolve put-back PAYOUT --reason "The account is closed"
      cluster payout resolve put-back --run RUN --reason "The bank rejected the file"
    """
    if bool(payout_ids) == bool(run_id):
        raise click.UsageError("pass either the IDs of payouts or --run RUN")
    config = load_config(folder.config)
    try:
        loss_minor = parse_loss(loss, config.currency)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--accept-loss") from None
    request = ResolvePayoutsRequest(
        payout_ids=payout_ids,
        run_id=run_id or "",
        resolution=PayoutResolution.Value(f"PAYOUT_RESOLUTION_{resolution.upper().replace('-', '_')}"),
        is_cash=cash,
        loss_minor=loss_minor,
        unrelated_debit_ids=debit_ids,
        actor=actor,
        reason=reason,
    )
    with connect_gateway(config) as gateway:
        rows = confirm(lambda: gateway.call(request, payouts.PAYOUT_TIMEOUT_S)).payouts
    table = "\n".join(payouts.describe_payouts(rows, config.currency, ZoneInfo(config.time_zone)))
    print_result(output, table, payouts=[*map(payouts.payout_to_json, rows)])
