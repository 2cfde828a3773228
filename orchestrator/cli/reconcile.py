"""The command `reconcile`, for a bank with its own ledger."""

import json
import sys
from typing import TYPE_CHECKING

import click

from interbank.names import fold_bank
from interbank.sanitize import escape_unprintable
from orchestrator.cli.options import by_option, complete_node, folder_option, output_option
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.errors import FAILED, OK, CommandError
from orchestrator.output.formats import pluralize

if TYPE_CHECKING:
    from interbank.v1.bank_pb2 import ReconcileResponse


@click.command()
@click.argument("bank", type=fold_bank, shell_complete=complete_node)
@click.option("--correct", is_flag=True, help="Order transfers that remove the differences, and resume the node.")
@click.option("--reason", help="With --correct: why; recorded in the bank's audit log.")
@by_option
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@output_option
@folder_option
def reconcile(
    *, bank: str, correct: bool, reason: str | None, actor: str, yes: bool, output: str, folder: ClusterFolder
) -> None:
    """Compare the own ledger of BANK with the records of its node, account by account.

    It compares what the node's transfers have done to each account with what its journal says, while payments
    continue. It does not cover the institution's other business.

    After a restore or a recovery of the node, or a restore of the ledger, the node declines payments until
    --correct has made the ledger agree with it. That moves the money of the institution's customers, so it shows
    the corrections and asks first. A bank on a host of its own must approve them too. If a customer's account
    refuses one, @unapplied takes its place, and the institution settles that with the customer.

    Exit code: 0 if the ledger agrees and the node works, 1 otherwise.

    \b
    Examples:
      cluster reconcile COOP
      cluster reconcile COOP --correct --reason "restored Monday's backup"
    """
    from orchestrator.config.cluster_yaml import load_config
    from orchestrator.ops import reconcile as ops
    from orchestrator.ops.admin_client import connect_bank
    from orchestrator.ops.audit import require_known_banks

    if correct != bool(reason):
        raise click.UsageError("--correct and --reason need each other")
    config = load_config(folder.config)
    require_known_banks(config, [bank])
    currency = config.currency

    def confirm(found: "ReconcileResponse") -> None:
        for line in ops.describe_differences(found, currency):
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
            found, lines = client.reconcile(), []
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
        raise CommandError("no confirmation was given; --yes corrects without asking") from None
