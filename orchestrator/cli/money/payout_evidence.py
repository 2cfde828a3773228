"""The commands of `cluster payout` that list and resolve what stops the payouts."""

import json
import sys
from typing import TYPE_CHECKING
from zoneinfo import ZoneInfo

import click

from interbank.names import fold_bank
from nodes.common.errors import CommandError
from orchestrator.cli.options import by_option, complete_node, folder_option, output_option
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.console import print_result
from orchestrator.output.errors import DECLINED

if TYPE_CHECKING:
    from orchestrator.admin.client import AdminClient

_reason_option = click.option(
    "--reason", required=True, help="Why you resolve the entries. It is recorded permanently."
)


def confirm_recovery(gateway: AdminClient, bank: str, zone: ZoneInfo, *, is_confirmed: bool, may_ask: bool) -> str:
    """Show what the first run after a recovery must confirm, and return the confirmation, or else "".

    Raises `CommandError` unless the operator confirms it.
    """
    from interbank.deadlines import deadlines
    from interbank.v1.payout_pb2 import GetPayoutEvidenceRequest
    from nodes.presentation.payout_evidence import NO_ORDER_WAITS
    from orchestrator.admin.money.payout_evidence import describe_review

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

    No new run starts, and no file is handed out, while its bank has an open reversal or a debit that matches no
    payout. After a recovery that has lost records, the command also lists what the first run must confirm.

    The exit code is 3 if the payouts of a bank are stopped.

    \b
    Examples:
      cluster payout check
    """
    from interbank.deadlines import deadlines
    from interbank.v1.payout_pb2 import GetPayoutEvidenceRequest
    from orchestrator.admin.client import connect_gateway
    from orchestrator.admin.money import payout_evidence
    from orchestrator.config.cluster_yaml import load_config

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
    if any(map(payout_evidence.is_stopped, banks.values())):
        sys.exit(DECLINED)


@click.command()
@click.argument("entry_ids", metavar="ENTRY...", nargs=-1, required=True)
@click.option(
    "--take-back",
    "part",
    metavar="ACCOUNT=AMOUNT",
    help="For one entry, take exactly this amount back from what this leaver is owed.",
)
@click.option("--keep-payouts", is_flag=True, help="Take nothing back from any payout.")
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
    """Dismiss reversals that you have dealt with, so that they no longer stop the payouts.

    Each ENTRY is an ID from `cluster payout check`. First withdraw a recalled top-up from its member with
    `cluster account withdraw`. If she has left, the dismissal itself takes it back from what she is owed.

    \b
    Examples:
      cluster payout dismiss ENTRY --reason "Withdrawn from the member"
      cluster payout dismiss ENTRY --take-back m4821@UNI=190 --reason "Recalled, less the fee"
    """
    from interbank.deadlines import deadlines
    from interbank.v1.bank_statement_pb2 import ChosenTransfer, ResolveTransferRequest, ResolveTransfersRequest
    from nodes.presentation.payout_evidence import parse_part
    from orchestrator.admin.client import connect_gateway
    from orchestrator.admin.registry.users import confirm
    from orchestrator.config.cluster_yaml import load_config

    config = load_config(folder.config)
    chosen = [ChosenTransfer(id=entry_id) for entry_id in dict.fromkeys(entry_ids)]
    if part and len(chosen) > 1:
        raise click.UsageError("--take-back applies to one entry: dismiss the others separately")
    try:
        stated = parse_part(part, config.currency) if part else None
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--take-back") from None
    with connect_gateway(config) as gateway:
        if stated:
            one = ResolveTransferRequest(id=chosen[0].id, reason=reason, actor=actor, keep_payouts=keep_payouts)
            one.take_back_account, one.take_back_minor = stated.account, stated.amount_minor
            confirm(lambda: gateway.call(one, deadlines.slow_call_s))
        else:
            several = ResolveTransfersRequest(
                transfers=chosen, reason=reason, actor=actor, keep_payouts=keep_payouts
            )
            confirm(lambda: gateway.call(several, deadlines.slow_call_s))
    print_result(output, f"dismissed: {len(chosen):,}", dismissed=[entry.id for entry in chosen])


@click.command("resolve-debits")
@click.argument("entry_ids", metavar="ENTRY...", nargs=-1, required=True)
@click.option(
    "--withdraw",
    "parts",
    multiple=True,
    metavar="ACCOUNT=AMOUNT",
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
    from interbank.v1.payout_pb2 import (
        PAYOUT_STATE_OPEN,
        PAYOUT_STATE_SENT,
        ListPayoutsRequest,
        ResolveDebitsRequest,
    )
    from nodes.presentation.payout_evidence import parse_loss, parse_part
    from orchestrator.admin.client import connect_gateway
    from orchestrator.admin.money import payouts
    from orchestrator.admin.registry.users import confirm
    from orchestrator.config.cluster_yaml import load_config

    config = load_config(folder.config)
    try:
        withdrawals = [parse_part(part, config.currency) for part in parts]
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
