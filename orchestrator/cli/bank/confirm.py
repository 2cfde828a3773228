"""`cluster bank confirm`."""

import sys
from typing import Any

import click

from interbank.names import normalize_bank
from interbank.sanitize import escape_unprintable
from orchestrator.cli.bank.connection import bank_options, connect
from orchestrator.cli.options import output_option
from orchestrator.output.console import print_result
lazy from interbank.deadlines import deadlines
lazy from interbank.money import format_money
lazy from interbank.v1.member_bank_pb2 import ConfirmClaimRequest


@click.command("confirm")
@click.argument("window", type=click.IntRange(1, sys.maxsize))
@click.argument("debtor", type=normalize_bank)
@click.option(
    "--reference",
    required=True,
    help="A reference that identifies the transfer with which the debtor has paid. It is recorded permanently, and"
    " the debtor and the operator can read it.",
)
@bank_options
@output_option
def bank_confirm(*, window: int, debtor: str, reference: str, output: str, **options: Any) -> None:
    """Confirm that another bank has paid this bank's claim of a closed window.

    WINDOW is the number of the window, and DEBTOR is the bank that has paid, as `cluster bank status` lists them.
    Run the command only once the whole amount has arrived, because a confirmation cannot be undone. It frees the
    debtor's cap. Two banks settle their debts in the order of the windows.

    It is safe to repeat the command. The claim keeps the reference with which it was first confirmed.

    \b
    Examples:
      cluster bank confirm 7 ICICI --reference "RTGS 4711"
    """
    with connect(**options) as gateway:
        request = ConfirmClaimRequest(window=window, debtor=debtor, reference=reference)
        claim = gateway.call(request, deadlines.slow_call_s)
    if claim.replayed:
        click.echo("This claim was already settled; nothing has changed.", err=True)
    amount = format_money(int(claim.amount_minor), claim.currency)
    recorded = escape_unprintable(claim.reference) or "unknown"
    print_result(
        output,
        f"{debtor} paid {claim.creditor} {amount} for window {window}. Reference: {recorded}",
        window=window,
        debtor=debtor,
        creditor=claim.creditor,
        amount_minor=int(claim.amount_minor),
        currency=claim.currency,
        reference=claim.reference,
        settled_at=claim.settled_at.ToJsonString() if claim.HasField("settled_at") else None,
        replayed=claim.replayed,
    )
