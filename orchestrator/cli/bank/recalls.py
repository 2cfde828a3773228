"""`cluster bank recall`: a bank asks for a payment back, and the other bank answers."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from uuid import uuid4
from zoneinfo import ZoneInfo

import click

from interbank.csv_writer import Dialect
from interbank.typed_amounts import read_amount
from nodes.core.payment_recalls import RecallReason, RecallState
from nodes.core.short_references import parse_short_reference
from orchestrator.cli.bank.connection import bank_options, connect
from orchestrator.cli.options import Group, dialect_option, output_option
from orchestrator.output.errors import DECLINED, OutcomeUnknownError
lazy from interbank import ClientError, retry
lazy from interbank.deadlines import deadlines
lazy from interbank.v1.member_bank_pb2 import (
    AcceptRecallRequest,
    GetBankStatusRequest,
    ListBankRecallsRequest,
    RecallPaymentRequest,
    RefuseRecallRequest,
)
lazy from interbank.v1.payment_recall_pb2 import PaymentRecallReason
lazy from orchestrator.admin.bank.client import BankClient
lazy from orchestrator.admin.bank.recalls import print_recall, print_recalls

_REASONS = {reason.name.lower().replace("_", "-"): reason for reason in RecallReason}


def list_options(command: Any) -> Any:
    """Add the options that the bank's list of recalls shares with the operator's."""
    options = (
        click.option("--waiting", is_flag=True, help="List only the recalls that are open or accepted."),
        click.option(
            "--payment",
            "transaction_id",
            type=str.strip,
            default="",
            metavar="ID",
            help="List only the recalls of the payment with this transaction ID.",
        ),
        click.option(
            "-o",
            "--output",
            type=click.Choice(["table", "wide", "json", "csv"]),
            default="table",
            show_default=True,
            help="The output format. `table` and `wide` are for people to read, `json` is for scripts, and `csv`"
            " is for spreadsheets.",
        ),
        dialect_option,
    )
    for option in reversed(options):
        command = option(command)
    return command


@contextmanager
def reporting_interruption() -> Iterator[None]:
    """Tell an interrupted answer from a refused one. The gateway may have stored it, or returned the money."""
    try:
        yield
    except ClientError as error:
        if not retry.is_transient(error):
            raise
        raise OutcomeUnknownError(
            f"{error}\nthe outcome is unknown: repeat the command, which never returns money twice"
        ) from error


def _parse_amount(gateway: BankClient, text: str | None) -> int | None:
    if text is None:
        return None
    currency = gateway.call(GetBankStatusRequest()).currency
    try:
        amount_minor = read_amount(text, currency)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--amount") from None
    if not amount_minor:
        raise click.BadParameter("must be above zero", param_hint="--amount")
    return amount_minor


@click.group("recall", cls=Group)
def bank_recall() -> None:
    """Ask another bank to return a payment, and answer such requests."""


@bank_recall.command("request")
@click.argument("transaction_id", metavar="ID", type=str.strip)
@click.option(
    "--reason",
    type=click.Choice(list(_REASONS), case_sensitive=False),
    required=True,
    help="Why the payment should be returned.",
)
@click.option(
    "--amount", metavar="AMOUNT", help="Ask for only this amount, such as 12.50. The default is everything."
)
@click.option("--note", default="", metavar="TEXT", help="One line for the other bank. The operator sees it too.")
@output_option
@bank_options
def request_recall(
    *, transaction_id: str, reason: str, amount: str | None, note: str, output: str, **options: Any
) -> None:
    """Ask the payee's bank to return a payment of one of your customers.

    ID is the payment's transaction ID, which `cluster bank payments` shows. The request moves no money. Repeating
    the command while the recall is waiting changes nothing.

    \b
    Examples:
      cluster bank recall request txn_AYkKXayWd0u8zrMCCZqAV2FsaWNlANEU --reason duplicate
      cluster bank recall request txn_AYkKXayWd0u8zrMCCZqAV2FsaWNlANEU --reason wrong-amount --amount 90
    """
    if reference := parse_short_reference(transaction_id):
        raise click.UsageError(
            f"{reference} is a receipt's reference, which several payments can share:"
            f" find the payment's ID with `cluster bank payments --reference {reference}`"
        )
    with connect(**options) as gateway:
        request = RecallPaymentRequest(
            transaction_id=transaction_id,
            reason=PaymentRecallReason.ValueType(_REASONS[reason]),
            note=note,
            idempotency_key=str(uuid4()),
            amount_minor=_parse_amount(gateway, amount),
        )
        print_recall(gateway.call(request).recall, output)


@bank_recall.command("ls")
@list_options
@bank_options
def list_recalls(*, waiting: bool, transaction_id: str, output: str, dialect: Dialect, **options: Any) -> None:
    """List the bank's own recalls and those that it was asked to answer, newest first.

    \b
    Examples:
      cluster bank recall ls --waiting
      cluster bank recall ls -o csv
    """
    with connect(**options) as gateway:
        zone = ZoneInfo(gateway.call(GetBankStatusRequest()).time_zone)
        pages = gateway.pages(ListBankRecallsRequest(waiting_only=waiting, transaction_id=transaction_id))
        print_recalls([recall for page in pages for recall in page.recalls], output, dialect, zone)


@bank_recall.command("accept")
@click.argument("recall_id", metavar="RECALL", type=str.strip)
@click.option("--amount", metavar="AMOUNT", help="Return only this amount, such as 12.50.")
@output_option
@bank_options
def accept_recall(*, recall_id: str, amount: str | None, output: str, **options: Any) -> None:
    """Agree to return a payment that one of your customers has received.

    By default, everything that the recall asks for is returned. If the bank keeps its own ledger, the money is
    taken from the customer at once. On the built-in ledger, that happens when an operator confirms the acceptance.
    Repeating the command never returns money twice.

    The exit code is 3 if the reversal is declined, for example because the customer has too little money. It is 7
    if the command was interrupted, and must be repeated.

    \b
    Examples:
      cluster bank recall accept rcl_5f0c1e9a7b3d42c68e10
      cluster bank recall accept rcl_5f0c1e9a7b3d42c68e10 --amount 90
    """
    with connect(**options) as gateway:
        request = AcceptRecallRequest(recall_id=recall_id, amount_minor=_parse_amount(gateway, amount))
        with reporting_interruption():
            recall = gateway.call(request, deadlines.attempt_s).recall
    print_recall(recall, output)
    if recall.decline or RecallState(recall.state) not in (RecallState.ACCEPTED, RecallState.RETURNED):
        sys.exit(DECLINED)


@bank_recall.command("refuse")
@click.argument("recall_id", metavar="RECALL", type=str.strip)
@click.option("--reason", required=True, help="Why the payment is not returned. The other bank sees this text.")
@output_option
@bank_options
def refuse_recall(*, recall_id: str, reason: str, output: str, **options: Any) -> None:
    """Refuse to return a payment. Repeating the command changes nothing.

    \b
    Examples:
      cluster bank recall refuse rcl_5f0c1e9a7b3d42c68e10 --reason "the customer has delivered the goods"
    """
    with connect(**options) as gateway:
        print_recall(gateway.call(RefuseRecallRequest(recall_id=recall_id, reason=reason)).recall, output)
