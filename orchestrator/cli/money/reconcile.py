"""`cluster reconcile`: compare a bank's own ledger with the records of its node, and correct the ledger."""

import json
import sys

import click

from interbank.names import fold_bank
from interbank.sanitize import escape_unprintable
from nodes.common.errors import CommandError
from orchestrator.cli.options import by_option, complete_node, folder_option, output_option
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.errors import FAILED, OK
from orchestrator.output.formats import pluralize
lazy from interbank.v1.bank_pb2 import ReconcileResponse
lazy from orchestrator.admin.client import connect_bank
lazy from orchestrator.admin.money import reconcile as ops
lazy from orchestrator.admin.money.audit import require_known_banks
lazy from orchestrator.config.cluster_yaml import load_config


@click.command()
@click.argument("bank", metavar="BANK", required=False, type=fold_bank, shell_complete=complete_node)
@click.option(
    "--correct",
    is_flag=True,
    help="Make transfers in the bank's own ledger that remove the differences, and then let the bank accept"
    " payments again. This option requires `--reason`.",
)
@click.option(
    "--reason", help="The reason for the correction made with `--correct`. It is recorded in the bank's audit log."
)
@by_option
@click.option("--yes", is_flag=True, help="Make the corrections without asking for confirmation.")
@output_option
@folder_option
def reconcile(
    *,
    bank: str | None,
    correct: bool,
    reason: str | None,
    actor: str,
    yes: bool,
    output: str,
    folder: ClusterFolder,
) -> None:
    """Compare a bank's own ledger with the records of its node, account by account.

    BANK is the name of a bank that keeps its money in the institution's own ledger instead of the built-in ledger.
    For each account, the command compares the net effect of the transfers that the node has made in that ledger
    with the node's journal. Payments continue during the comparison. The institution's other business is not
    compared. For the treasurer's reconciliation of the real bank account and the cash, run `cluster books`.

    After you recover the node's database, or the institution restores its ledger, the bank declines
    payments until you run this command with `--correct`, which changes the ledger to match the node's records.
    Corrections move customers' money, so the command shows them and asks for confirmation first. If the bank runs
    on its own host, its staff must also approve the corrections there.

    If the ledger rejects a correction to a customer's account, the correction is made to the account `@unapplied`
    instead. The institution must then settle that amount with the customer.

    The exit code is 0 if the ledger matches the node's records and the bank is accepting payments, and 1
    otherwise.

    \b
    Examples:
      cluster reconcile COOP
      cluster reconcile COOP --correct --reason "restored Monday's backup"
    """
    if bank is None:
        raise click.UsageError(
            "name a BANK that keeps its own ledger, or run `cluster books` for the treasurer's reconciliation"
        )
    if correct != bool(reason):
        raise click.UsageError("--correct and --reason must be used together")
    config = load_config(folder.config)
    require_known_banks(config, [bank])
    currency = config.currency

    def confirm(found: ReconcileResponse) -> None:
        for line in ops.describe_plan(found, currency):
            click.echo(line, err=True)
        if not yes:
            change = f"Change {pluralize(found.difference_count, 'account')} in the ledger of {bank} as shown"
            _ask(
                f"{change if found.difference_count else 'Nothing differs. Change nothing'}, and resume payments?"
            )

    with connect_bank(config, bank) as client:
        if reason:
            correction = ops.correct_ledger(client, confirm, actor=actor, reason=reason)
            found, document = correction.after, ops.correction_to_json(bank, correction, currency)
            lines = [f"Corrected {pluralize(correction.before.difference_count, 'account')}."]
            if refused := correction.unapplied_minor:
                lines.append(f"The institution must settle with these customers: {', '.join(sorted(refused))}.")
        else:
            found, lines = ops.compare_ledger(client), []
            document = ops.reconciliation_to_json(bank, found, currency)
    lines = [*map(escape_unprintable, lines), *ops.describe_reconciliation(bank, found, currency)]
    click.echo(json.dumps(document) if output == "json" else "\n".join(lines))
    sys.exit(OK if ops.is_reconciled(found) else FAILED)


def _ask(question: str) -> None:
    try:
        if not click.confirm(question, err=True):
            raise CommandError("nothing was corrected")
    except click.Abort:
        if sys.stdin.isatty():
            raise
        raise CommandError(
            "no confirmation was given; use --yes to make the corrections without being asked"
        ) from None
