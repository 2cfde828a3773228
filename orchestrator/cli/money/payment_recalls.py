"""`cluster recall`: the operator's part in the recalls between banks."""

import sys
from zoneinfo import ZoneInfo

import click

from interbank.csv_writer import Dialect
from orchestrator.cli.bank.recalls import list_options, reporting_interruption
from orchestrator.cli.options import Group, by_option, folder_option, output_option
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.errors import DECLINED
lazy from interbank import retry
lazy from interbank.deadlines import deadlines
lazy from interbank.v1 import payment_recall_pb2 as pb
lazy from interbank.v1.payment_recall_pb2 import ListPaymentRecallsRequest, RejectPaymentRecallRequest
lazy from orchestrator.admin.bank.recalls import print_recall, print_recalls
lazy from orchestrator.admin.client import connect_gateway
lazy from orchestrator.config.cluster_yaml import load_config

_RETRY_FOR_S = 15.0


@click.group(cls=Group)
def recall() -> None:
    """List the banks' recalls of payments, and confirm or reject their acceptances.

    A bank requests and answers a recall with `cluster bank recall`. If the payee's bank uses the built-in ledger,
    its acceptance moves no money until an operator confirms it.
    """


@recall.command("ls")
@list_options
@folder_option
def list_recalls(
    *, waiting: bool, transaction_id: str, output: str, dialect: Dialect, folder: ClusterFolder
) -> None:
    """List the recalls of all banks, newest first.

    \b
    Examples:
      cluster recall ls --waiting
    """
    config = load_config(folder.config)
    with connect_gateway(config) as gateway:
        pages = gateway.pages(ListPaymentRecallsRequest(waiting_only=waiting, transaction_id=transaction_id))
        recalls = [listed for page in pages for listed in page.recalls]
    print_recalls(recalls, output, dialect, ZoneInfo(config.time_zone))


@recall.command("confirm")
@click.argument("recall_id", metavar="RECALL", type=str.strip)
@click.option("--reason", required=True, help="The reason for this change. It is recorded in the audit log.")
@by_option
@output_option
@folder_option
def confirm_recall(*, recall_id: str, reason: str, actor: str, output: str, folder: ClusterFolder) -> None:
    """Return the money of a recall that the payee's bank has accepted.

    First make sure that the acceptance really comes from that bank's staff. Repeating the command never returns
    money twice. No second approver is needed, because the command uses the operator's certificate.

    The exit code is 3 if the reversal is declined, for example because the payee has too little money. It is 7 if
    the command was interrupted, and must be repeated.

    \b
    Examples:
      cluster recall confirm rcl_5f0c1e9a7b3d42c68e10 --reason "HDFC confirmed by phone"
    """
    if not recall_id:
        raise click.BadParameter("must not be empty", param_hint="RECALL")
    with connect_gateway(load_config(folder.config)) as gateway:
        [accepted] = gateway.call(pb.ListPaymentRecallsRequest(recall_id=recall_id)).recalls
        request = pb.ConfirmPaymentRecallRequest(
            recall_id=recall_id, amount_minor=accepted.amount_minor, actor=actor, reason=reason
        )
        with reporting_interruption():
            response = retry.call_with_retries(lambda: gateway.call(request, deadlines.attempt_s), _RETRY_FOR_S)
    print_recall(response.recall, output)
    if response.recall.state != pb.PAYMENT_RECALL_STATE_RETURNED:
        sys.exit(DECLINED)


@recall.command("reject")
@click.argument("recall_id", metavar="RECALL", type=str.strip)
@click.option("--reason", required=True, help="Why the money is not returned. Both banks see this text.")
@by_option
@output_option
@folder_option
def reject_recall(*, recall_id: str, reason: str, actor: str, output: str, folder: ClusterFolder) -> None:
    """End a recall that the payee's bank has accepted, without returning any money.

    \b
    Examples:
      cluster recall reject rcl_5f0c1e9a7b3d42c68e10 --reason "HDFC knows nothing of this acceptance"
    """
    with connect_gateway(load_config(folder.config)) as gateway:
        response = gateway.call(RejectPaymentRecallRequest(recall_id=recall_id, actor=actor, reason=reason))
    print_recall(response.recall, output)
