"""`cluster payment`: everything known about a payment, at the gateway and at every bank."""

import json
from datetime import UTC, datetime
from itertools import islice
from typing import Any

import click

from interbank.sanitize import escape_unprintable
from orchestrator.cli.options import PAYMENT_ID, Group, folder_option, output_option
from orchestrator.config.paths import ClusterFolder


@click.group(cls=Group)
def payment() -> None:
    """List payments, and find out what happened to one."""


@payment.command("ls")
@click.option("-n", "count", default=20, show_default=True, type=click.IntRange(1), help="How many to show.")
@click.option("--of", "user", default="", metavar="USER", help="Only payments from or to this user.")
@output_option
@folder_option
def list_(*, count: int, user: str, output: str, folder: ClusterFolder) -> None:
    """List the latest payments, declined ones as well, even while the cluster is down.

    \b
    Examples:
      cluster payment ls
      cluster payment ls --of alice -n 1000
    """
    from orchestrator.ops.logs import read_reversed
    from orchestrator.output.console import render_table
    from orchestrator.output.formats import format_money

    account = f'"{user}@' if user else ""
    lines = read_reversed(folder.logs / "transactions.json", "gateway", needle=account)
    # Look for the account before parsing, which takes longer. The last line may be half written.
    written = (line.fields for line in lines if account in line.text and line.text.endswith("}"))
    found = list(islice(written, count))
    if output == "json":
        click.echo(json.dumps({"payments": found}, indent=2))
        return
    rows = [
        (
            f"{datetime.fromisoformat(line['decided_at']).astimezone():%Y-%m-%d %H:%M:%S}",
            line["payment_id"],
            line["payer"],
            line["payee"],
            format_money(line["amount_minor"], line["currency"]),
            f"{line['outcome']}: {line['reason'].replace('_', ' ')}" if line["reason"] else line["outcome"],
        )
        for line in found
    ]
    head = "TIME", "ID", "PAYER", "PAYEE", "AMOUNT", "OUTCOME"
    click.echo("\n".join(render_table([head, *rows])) if rows else "No payments.")


@payment.command()
@click.argument("payment_id", metavar="ID", type=PAYMENT_ID)
@output_option
@folder_option
def show(*, payment_id: str, output: str, folder: ClusterFolder) -> None:
    """Show the gateway's decision on a payment, and what each bank has on record.

    \b
    Examples:
      cluster payment show 01890a5d-ac96-774b-bcce-b302099a8057
      cluster payment show 01890a5d-ac96-774b-bcce-b302099a8057 -o json
    """
    from google.protobuf.json_format import MessageToDict

    from orchestrator.config.cluster_yaml import load_config
    from orchestrator.ops.admin_client import connect_gateway

    with connect_gateway(load_config(folder.config)) as gateway:
        found = gateway.show_payment(payment_id)
    if output == "json":
        click.echo(json.dumps(MessageToDict(found, preserving_proto_field_name=True), indent=2))
        return
    for trace in found.traces:
        click.echo("\n".join(_describe(trace)))


@payment.command()
@click.argument("payment_id", metavar="ID", type=PAYMENT_ID)
@output_option
@folder_option
def explain(*, payment_id: str, output: str, folder: ClusterFolder) -> None:
    """Explain what happened to a payment and why it ended as it did, or what it is waiting for.

    Shows one timeline from every record of the payment: the client's outbox, the gateway, the banks, all
    logs, and what happened to the nodes at the time. Times are by the clock of each node.

    \b
    Examples:
      cluster payment explain 01890a5d-ac96-774b-bcce-b302099a8057
      cluster payment explain 01890a5d-ac96-774b-bcce-b302099a8057 -o json
    """
    from orchestrator.config.cluster_yaml import load_config
    from orchestrator.ops.explain import conclude, make_timeline
    from orchestrator.ops.tracing import gather_evidence
    from orchestrator.output.console import render_table

    for evidence in gather_evidence(load_config(folder.config), payment_id):
        moments, sentence = make_timeline(evidence), conclude(evidence)
        if output == "json":
            timeline = [{"at": _time(at_us), "who": who, "what": what} for at_us, who, what in moments]
            click.echo(json.dumps({"payment_id": payment_id, "timeline": timeline, "conclusion": sentence}))
            continue
        for line in render_table([(_time(at_us), who, what) for at_us, who, what in moments]):
            click.echo(line)
        click.echo(sentence)


def _describe(trace: Any) -> list[str]:
    from interbank.v1 import bank_pb2
    from orchestrator.ops.explain import describe_outcome
    from orchestrator.output.console import render_table
    from orchestrator.output.formats import format_money

    payment = trace.payment
    lines = [
        f"{format_money(payment.amount_minor, payment.currency)}"
        f" from {payment.payer_account} to {payment.payee_account}",
    ]
    asked, decided = (_time(each.ToMicroseconds()) for each in (payment.created_at, payment.decided_at))
    said = f"{describe_outcome(payment)}, requested at {asked}, decided at {decided}, epoch {trace.epoch}"
    rows = [("gateway:", said)]
    for bank in trace.banks:
        if bank.error:
            rows.append((f"{bank.bank}:", f"cannot be asked: {escape_unprintable(bank.error)}"))
        for known in bank.transactions:
            state = bank_pb2.TransactionState.Name(known.state).removeprefix("TRANSACTION_STATE_").lower()
            rows.append((f"{bank.bank}:", f"{state} at {_time(known.at_us)}, epoch {known.key.epoch}"))
    return lines + render_table(rows) + ([] if rows[1:] else ["no bank has a record of it"])


def _time(at_us: int) -> str:
    return datetime.fromtimestamp(at_us / 1_000_000, UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ") if at_us else "-"
