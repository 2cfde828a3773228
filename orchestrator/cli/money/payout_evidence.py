"""The commands of `cluster payout` that list and resolve what stops the payouts."""

import json
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from zoneinfo import ZoneInfo

import click

from interbank.names import fold_bank
from nodes.common.errors import CommandError
from orchestrator.cli.options import by_option, complete_node, folder_option, output_option
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.console import print_result
from orchestrator.output.errors import DECLINED
lazy from interbank import FailedPrecondition, InvalidArgument
lazy from interbank.deadlines import deadlines
lazy from interbank.money import format_money
lazy from interbank.v1.bank_statement_pb2 import ChosenTransfer, ResolveTransferRequest, ResolveTransfersRequest
lazy from interbank.v1.payout_pb2 import (
    PAYOUT_STATE_OPEN,
    PAYOUT_STATE_SENT,
    ConfirmAccountRequest,
    ConfirmCorrectionRequest,
    GetPayoutEvidenceRequest,
    ListPayoutsRequest,
    ResolveDebitsRequest,
)
lazy from nodes.bank_statements.transfers import parse_difference
lazy from nodes.presentation.payout_evidence import NO_ORDER_WAITS, parse_loss, parse_part
lazy from orchestrator.admin.client import AdminClient, connect_gateway
lazy from orchestrator.admin.money import payout_evidence, payouts
lazy from orchestrator.admin.money.payout_evidence import describe_review
lazy from orchestrator.admin.registry.users import confirm
lazy from orchestrator.config.cluster_yaml import load_config

_STATED_FIELDS = {
    "take_back_account": "the account",
    "take_back_minor": "the amount",
    "keep_payouts": "--keep-payouts",
}
"""The user's words for the fields that the gateway can refuse because of --take-back."""
_reason_option = click.option(
    "--reason", required=True, help="Why you resolve the entries. It is recorded permanently."
)


@contextmanager
def _naming_options() -> Iterator[None]:
    """Add the options to the gateway's request for a decision, which the console shows too."""
    try:
        yield
    except FailedPrecondition as error:
        if error.reason == "RECALL_IN_PAYOUT":
            error.add_note("state an amount with --take-back, or take nothing back with --keep-payouts")
        raise


def confirm_recovery(gateway: AdminClient, bank: str, zone: ZoneInfo, *, is_confirmed: bool, may_ask: bool) -> str:
    """Show what the first run after a recovery must confirm, and return the confirmation, or else "".

    Raises `CommandError` unless the operator confirms it.
    """
    found = gateway.call(GetPayoutEvidenceRequest(bank=bank), deadlines.slow_call_s)
    if not found.HasField("recovery"):
        return ""
    click.echo("\n".join(describe_review(found.recovery, zone)), err=True)
    try:
        if is_confirmed or (may_ask and click.confirm(f"{NO_ORDER_WAITS} Is that so?", err=True)):
            return found.recovery.confirmation
    except click.Abort:
        click.echo(err=True)
    raise CommandError("no money was moved: check the real bank, and then confirm that, or pass --no-order-waits")


@click.command()
@click.option("--bank", type=fold_bank, metavar="NAME", shell_complete=complete_node, help="Check only this bank.")
@output_option
@folder_option
def check(*, bank: str | None, output: str, folder: ClusterFolder) -> None:
    """List what stops the payouts.

    No new run starts, and no file is handed out, while its bank has an open reversal, a possible recall, an open
    correction or a debit that matches no payout. A new run also needs the statements through yesterday. After a
    recovery that has lost records, the command also lists what the first run must confirm.

    The exit code is 3 if the payouts of a bank are stopped.

    \b
    Examples:
      cluster payout check
    """
    config = load_config(folder.config)
    with connect_gateway(config) as gateway:
        banks = {
            name: gateway.call(GetPayoutEvidenceRequest(bank=name), deadlines.slow_call_s)
            for name in ([bank] if bank else config.banks)
        }
    if output == "json":
        click.echo(json.dumps({"banks": {name: payout_evidence.to_json(it) for name, it in banks.items()}}))
    else:
        for name, found in banks.items():
            click.echo(
                "\n".join(payout_evidence.describe(name, found, config.currency, ZoneInfo(config.time_zone)))
            )
    if any(found.is_stopped for found in banks.values()):
        sys.exit(DECLINED)


@click.command()
@click.argument("entry_ids", metavar="ENTRY...", nargs=-1, required=True)
@click.option(
    "--take-back",
    "part",
    metavar="ACCOUNT@BANK=AMOUNT",
    help="For one entry, take this amount back from this account, as far as it is available.",
)
@click.option("--keep-payouts", is_flag=True, help="Take nothing back from any balance or payout.")
@_reason_option
@by_option
@output_option
@folder_option
def dismiss(
    *,
    entry_ids: tuple[str, ...],
    part: str | None,
    keep_payouts: bool,
    reason: str,
    actor: str,
    output: str,
    folder: ClusterFolder,
) -> None:
    """Take recalled top-ups back, and dismiss their reversals, which then no longer stop the payouts.

    Each ENTRY is an ID from `cluster payout check`. The amount is taken from the member's available balance, or
    from what she is owed if she has left. Where the amount is uncertain, as it is for a debit that the bank has
    not marked as a reversal, pass --take-back or --keep-payouts. It is safe to repeat the command.

    \b
    Examples:
      cluster payout dismiss ENTRY --reason "Recalled by her bank"
      cluster payout dismiss ENTRY --take-back m4821@UNI=190 --reason "Recalled, less the fee"
      cluster payout dismiss ENTRY --keep-payouts --reason "Already withdrawn"
    """
    config = load_config(folder.config)
    chosen = [ChosenTransfer(id=entry_id) for entry_id in dict.fromkeys(entry_ids)]
    if part and len(chosen) > 1:
        raise click.UsageError("--take-back applies to one entry: dismiss the others separately")
    try:
        stated = parse_part(part, config.currency) if part else None
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--take-back") from None
    with connect_gateway(config) as gateway, _naming_options():
        if stated:
            one = ResolveTransferRequest(id=chosen[0].id, reason=reason, actor=actor, keep_payouts=keep_payouts)
            one.take_back_account, one.take_back_minor = stated.account, stated.amount_minor
            try:
                taken_minor = confirm(lambda: gateway.call(one, deadlines.slow_call_s)).taken_back_minor
            except InvalidArgument as error:
                for field, rule in error.violations:
                    if subject := _STATED_FIELDS.get(field):
                        raise click.BadParameter(f"{subject} {rule}", param_hint="--take-back") from None
                raise
        else:
            several = ResolveTransfersRequest(
                transfers=chosen, reason=reason, actor=actor, keep_payouts=keep_payouts
            )
            taken_minor = confirm(lambda: gateway.call(several, deadlines.slow_call_s)).taken_back_minor
    text = f"dismissed: {len(chosen):,}; taken back: {format_money(taken_minor, config.currency)}"
    print_result(output, text, dismissed=[entry.id for entry in chosen], taken_back_minor=taken_minor)


@click.command("confirm-account")
@click.option(
    "--bank",
    type=fold_bank,
    metavar="NAME",
    shell_complete=complete_node,
    help="The bank whose real account you have checked. It is required if the cluster has several banks.",
)
@click.option("--balance", metavar="AMOUNT", help="Yesterday's booked closing balance in your online banking.")
@click.option(
    "--no-statements",
    is_flag=True,
    help="If no statement was ever imported, confirm that the account shows no recall and no payout whose money is"
    " still in a wallet.",
)
@by_option
@output_option
@folder_option
def confirm_account(
    *, bank: str | None, balance: str | None, no_statements: bool, actor: str, output: str, folder: ClusterFolder
) -> None:
    """Let today's runs start although the real bank has no statement for yesterday.

    Some banks issue no statement for a day without entries. Look up yesterday's booked closing balance in your
    online banking, and pass it. It must equal the balance to which the imported statements lead.

    \b
    Examples:
      cluster payout confirm-account --balance 12345.67
      cluster payout confirm-account --no-statements
    """
    if (balance is not None) == no_statements:
        raise click.UsageError("pass either --balance AMOUNT or --no-statements")
    config = load_config(folder.config)
    if not bank and len(config.banks) > 1:
        raise click.UsageError(f"choose a bank with --bank: {', '.join(config.banks)}")
    try:
        balance_minor = None if balance is None else parse_difference(balance, config.currency)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--balance") from None
    bank = bank or next(iter(config.banks), "")
    with connect_gateway(config) as gateway:
        day = gateway.call(ConfirmAccountRequest(bank=bank, closing_balance_minor=balance_minor, actor=actor)).date
    print_result(output, f"the real account of {bank} is confirmed through {day}", bank=bank, date=day)


@click.command("confirm-correction")
@click.argument("correction_id", metavar="CORRECTION")
@click.option("--reason", required=True, help="What the correction stands for. It is recorded permanently.")
@by_option
@output_option
@folder_option
def confirm_correction(*, correction_id: str, reason: str, actor: str, output: str, folder: ClusterFolder) -> None:
    """Confirm that a correction hides no recall and no payout, so that it no longer stops the payouts.

    CORRECTION is an ID from `cluster payout check`. First read every entry of its days in your online banking, and
    withdraw any money that was recalled or paid out, and is still in a wallet. Nothing is booked.

    \b
    Examples:
      cluster payout confirm-correction CORRECTION --reason "Only the bank's fees are missing"
    """
    with connect_gateway(load_config(folder.config)) as gateway:
        confirm(lambda: gateway.call(ConfirmCorrectionRequest(id=correction_id, reason=reason, actor=actor)))
    print_result(output, "the correction no longer stops the payouts", confirmed=correction_id)


@click.command("resolve-debits")
@click.argument("entry_ids", metavar="ENTRY...", nargs=-1, required=True)
@click.option(
    "--withdraw",
    "parts",
    multiple=True,
    metavar="ACCOUNT@BANK=AMOUNT",
    help="Withdraw what the debits have paid to this account's owner. It can be repeated.",
)
@click.option(
    "--paid",
    "payout_ids",
    multiple=True,
    metavar="PAYOUT",
    help="Record that the debits have paid this payout, whose money has left its wallet. It can be repeated.",
)
@click.option(
    "--paid-run", "run_id", metavar="RUN", help="Record that the debits have paid all open payouts of this run."
)
@click.option(
    "--accept-loss", "loss", default="", metavar="AMOUNT", help="Accept this rest of the debits as a loss."
)
@_reason_option
@by_option
@output_option
@folder_option
def resolve_debits(
    *,
    entry_ids: tuple[str, ...],
    parts: tuple[str, ...],
    payout_ids: tuple[str, ...],
    run_id: str | None,
    loss: str,
    reason: str,
    actor: str,
    output: str,
    folder: ClusterFolder,
) -> None:
    """Record whom the debits that match no payout have paid, and close them.

    Each ENTRY is an ID from `cluster payout check`, such as the debit of a run that a recovery has lost. Also name
    a credit that has brought back such a debit. The withdrawals, the payouts and the loss must add up to the
    debits, less the credits. It is safe to repeat the command.

    \b
    Examples:
      cluster payout resolve-debits ENTRY --withdraw cafe@UNI=150 --reason "A lost run"
      cluster payout resolve-debits ENTRY --paid-run RUN --accept-loss 0.50 --reason "The bank's fee"
    """
    config = load_config(folder.config)
    try:
        withdrawals = [parse_part(part, config.currency) for part in parts]
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--withdraw") from None
    try:
        loss_minor = parse_loss(loss, config.currency)
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    request = ResolveDebitsRequest(
        entry_ids=entry_ids,
        withdrawals=withdrawals,
        payout_ids=payout_ids,
        loss_minor=loss_minor,
        actor=actor,
        reason=reason,
    )
    with connect_gateway(config) as gateway:
        if run_id:  # A repeat finds them sent, but without the date that a matching debit would have given them.
            query = ListPayoutsRequest(run_id=run_id, states=[PAYOUT_STATE_OPEN, PAYOUT_STATE_SENT])
            request.payout_ids.extend(row.id for row in payouts.list_payouts(gateway, query) if not row.sent_date)
        rows = confirm(lambda: gateway.call(request, payouts.PAYOUT_TIMEOUT_S)).payouts
    lines = payouts.describe_payouts(rows, config.currency, ZoneInfo(config.time_zone)) if rows else []
    text = "\n".join([*lines, f"entries closed: {len({*entry_ids}):,}"])
    print_result(output, text, payouts=[*map(payouts.payout_to_json, rows)], loss_minor=loss_minor)
