"""`cluster indoubt`: payments that banks hold without knowing the decision, and how to settle them."""

import json
import sys
import time
from typing import Any

import click

from orchestrator.cli.options import PAYMENT_ID, Group, by_option, complete_node, folder_option, output_option
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.console import print_result
from orchestrator.output.errors import FAILED, OK, CommandError


@click.group(cls=Group)
def indoubt() -> None:
    """List payments that banks hold in doubt, have banks ask the gateway, and settle what no record can."""


@indoubt.command()
@output_option
@folder_option
def ls(*, output: str, folder: ClusterFolder) -> None:
    """List what each bank holds in doubt, for how long, and what the gateway says about it.

    Every payment in flight is in doubt for some milliseconds, which is normal.
    Exit code: 1 if a bank cannot be asked.

    \b
    Examples:
      cluster indoubt ls
      cluster indoubt ls -o json | jq '.in_doubt[], .silent'
    """
    from nodes.core.validation import format_payment_id
    from orchestrator.config.cluster_yaml import load_config
    from orchestrator.ops.in_doubt import list_in_doubt
    from orchestrator.output.console import render_table
    from orchestrator.output.formats import format_money

    held, silent = list_in_doubt(load_config(folder.config))
    if output == "json":
        in_doubt = [_make_document(bank, hold, said) for bank, hold, said in held]
        click.echo(json.dumps({"in_doubt": in_doubt, "silent": silent}))
    else:
        rows = [("BANK", "ID", "PAYER", "EPOCH", "AGE", "AMOUNT", "GATEWAY")]
        for bank, hold, said in held:
            age = f"{max(0.0, time.time() - hold.at_us / 1_000_000):.1f} s"
            amount = format_money(hold.amount_minor, hold.currency)
            who = format_payment_id(hold.key.payment_id), hold.key.payer, str(hold.key.epoch)
            rows.append((bank, *who, age, amount, said))
        for line in render_table(rows) if held else [] if silent else ["Nothing is in doubt."]:
            click.echo(line)
    for bank, why in silent.items():
        click.echo(f"cannot tell what {bank} holds: {why}", err=True)
    sys.exit(FAILED if silent else OK)


@indoubt.command()
@click.argument("banks", shell_complete=complete_node, nargs=-1, metavar="[BANK...]")
@output_option
@folder_option
def retry(*, banks: tuple[str, ...], output: str, folder: ClusterFolder) -> None:
    """Make banks ask the gateway now about everything that they hold in doubt; by default, all banks.

    They also do so by themselves every second or two.

    \b
    Examples:
      cluster indoubt retry
      cluster indoubt retry HDFC
    """
    from orchestrator.config.cluster_yaml import load_config
    from orchestrator.ops.in_doubt import ask_gateway

    counts, silent = ask_gateway(load_config(folder.config), banks)
    for bank, (asked, answered) in counts.items():
        print_result(
            output, f"{bank}: asked about {asked}, answered: {answered}", bank=bank, asked=asked, answered=answered
        )
    if silent:
        raise CommandError("; ".join(f"cannot make {bank} ask the gateway: {why}" for bank, why in silent.items()))


@indoubt.command()
@click.argument("bank", shell_complete=complete_node)
@click.argument("payment_id", metavar="ID", type=PAYMENT_ID)
@click.option("--commit/--abort", "is_commit", default=None, help="The outcome; one of the two is required.")
@click.option("--reason", "why", required=True, help="The reason; kept permanently, and shown by every audit.")
@by_option
@output_option
@folder_option
def resolve(
    *, bank: str, payment_id: str, is_commit: bool | None, why: str, who: str, output: str, folder: ClusterFolder
) -> None:
    """Settle a payment that no record can settle, because the gateway's records were lost or are an old copy.

    The outcome is final for all banks of the payment and for its payer. The payer may have been told another
    outcome before, so ask them first. The command refuses an outcome that contradicts a record of the gateway
    or of a bank, a payment that is in flight or already has an answer, and any payment while one of its banks
    is unavailable. The decision is recorded once, with who made it and why.

    \b
    Examples:
      cluster indoubt resolve HDFC 01890a5d-ac96-774b-bcce-b302099a8057 --abort --reason "restored"
    """
    from orchestrator.config.cluster_yaml import load_config
    from orchestrator.ops.in_doubt import resolve_in_doubt

    if is_commit is None:
        # Not `required`: click would accept its absence, or report only that --commit is missing.
        raise click.UsageError("give the outcome: --commit or --abort")
    for payer in resolve_in_doubt(
        load_config(folder.config), bank, payment_id, is_commit=is_commit, who=who, why=why
    ):
        settled = "committed" if is_commit else "aborted"
        said = f"{bank}: the payment {payment_id} of {payer} is resolved as {settled}"
        print_result(output, said, bank=bank, payment_id=payment_id, payer=payer, outcome=settled)


def _make_document(bank: str, hold: Any, said: str) -> dict[str, Any]:
    from nodes.core.validation import format_payment_id

    return {
        "bank": bank,
        "payment_id": format_payment_id(hold.key.payment_id),
        "payer": hold.key.payer,
        "epoch": hold.key.epoch,
        "at_us": hold.at_us,
        "amount_minor": hold.amount_minor,
        "currency": hold.currency,
        "debit_account": hold.debit_account,
        "credit_account": hold.credit_account,
        "gateway": said,
    }
