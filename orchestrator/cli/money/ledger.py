"""The commands that inspect payments and ledgers: `audit`, `payment` and `indoubt`."""

import json
import sys
import time
from collections.abc import Iterable
from contextlib import nullcontext
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any
from uuid import UUID

import click
lazy from google.protobuf.json_format import MessageToDict

from interbank.group_ids import format_group_id, is_leg_id, parse_group_id
from interbank.money import format_money
from interbank.names import fold_node, fold_user, format_transaction_id, id_from_name, split_transaction_id
from nodes.common.errors import CommandError
from nodes.common.local_time import format_local, format_with_offset
from orchestrator.cli.money.accounts import payment_refund, payment_void
from orchestrator.cli.options import (
    PAYMENT_ID,
    RECEIPT_REFERENCE,
    Group,
    bank_files_option,
    by_option,
    complete_node,
    folder_option,
    output_option,
)
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.console import print_result, render_table
from orchestrator.output.errors import AUDIT_FAILED, FAILED, INCOMPLETE, OK
from orchestrator.output.pipes import exit_with_reader
lazy from interbank import ClientError
lazy from interbank.arguments import errors_naming
lazy from interbank.v1.bank_pb2 import TransactionState
lazy from interbank.v1.operator_pb2 import PaymentTrace, TracePaymentRequest
lazy from nodes.common.progress import show_waiting
lazy from nodes.core.kinds import GATEWAY_ONLY
lazy from nodes.presentation.diagram import draw_text, make_diagram
lazy from nodes.presentation.explain import (
    WITHOUT_PAYER,
    conclude,
    describe_outcome,
    describe_transaction,
    make_timeline,
)
lazy from nodes.storage.errors import DamagedPage
lazy from orchestrator.admin.client import connect_gateway
lazy from orchestrator.admin.money.audit import (
    audit_running,
    audit_stopped,
    audit_with_checkpoint,
    describe_report,
    report_to_json,
)
lazy from orchestrator.admin.money.evidence import gather_evidence
lazy from orchestrator.admin.money.in_doubt import list_in_doubt, resolve_in_doubt, retry_in_doubt
lazy from orchestrator.admin.money.payments import fetch_latest, read_latest
lazy from orchestrator.config.cluster_yaml import load_config

_WATCH_INTERVAL_S = 5.0
_EXISTING_FILE = click.Path(path_type=Path, exists=True, dir_okay=False)


class _DamageFound(click.ClickException):
    exit_code = AUDIT_FAILED


@click.command()
@click.option(
    "-w",
    "--watch",
    is_flag=True,
    help="Repeat the audit every 5 seconds until you press Ctrl-C. The command keeps running even if a node is"
    " down.",
)
@click.option(
    "--files",
    is_flag=True,
    help="Audit a stopped cluster by reading its databases directly, instead of querying the running nodes.",
)
@click.option(
    "--outbox",
    type=_EXISTING_FILE,
    help="The outbox file of a client, in which the client records its payments and their outcomes. The audit"
    " checks those outcomes against the cluster's records. The default is the outbox of `cluster shell`.",
)
@click.option(
    "--checkpoint",
    type=click.Path(path_type=Path, dir_okay=False),
    help="Run an incremental audit, which checks only the records added since the checkpoint in this file, and"
    " advances the checkpoint if the audit passes. If the file does not exist, the command runs a full audit and"
    " creates it.",
)
@bank_files_option
@output_option
@folder_option
def audit(
    *,
    watch: bool,
    files: bool,
    outbox: Path | None,
    checkpoint: Path | None,
    bank_files: tuple[tuple[str, Path], ...],
    output: str,
    folder: ClusterFolder,
) -> None:
    """Verify that the gateway's decisions, the banks' ledgers and the outcomes reported to clients all agree.

    The audit reads all records from one consistent snapshot, while payments continue. It verifies each node's hash
    chain, compares each account's balance with its journal, compares the gateway's record of each payment with the
    banks' records, and checks that no money was created or lost. If a bank has its own ledger, the audit also
    checks that ledger as `cluster reconcile` does, unless you pass `--files`.

    A full audit reads the whole history. With `--checkpoint`, the audit is incremental, and its cost depends on
    the number of new records. Only a full audit can detect that an older record was altered, so also run a full
    audit regularly. The last line of the output states which kind of audit ran.

    The audit reports inconsistencies as findings, which make it fail. It can also print warnings, which do not. It
    warns about a payment on which a bank has contradicted the gateway, until an operator resolves that payment. It
    also warns if an operator resolved a payment with a different outcome from the one that the payer was told.

    The exit code is 0 if all records agree, 8 if there are findings, and 1 if the audit could not run. It is 9 if
    there are no findings, but a bank could not be read. The checkpoint then does not advance.

    \b
    Examples:
      cluster audit
      cluster audit -w
      cluster audit --checkpoint /var/lib/auditor/checkpoint.json
      cluster audit --files --outbox /backup/outbox.db
      cluster audit -o json | jq '.findings[]'
    """
    if bank_files and not files:
        raise click.UsageError("--bank needs --files: without it, the running banks are queried")
    outbox = outbox or folder.outbox
    with exit_with_reader() if watch else nullcontext():
        while True:
            try:
                config = load_config(folder.config)
                run = (
                    partial(audit_stopped, config, dict(bank_files), outbox)
                    if files
                    else partial(audit_running, config, outbox)
                )
                with show_waiting("reading the records"):
                    report = audit_with_checkpoint(checkpoint, run) if checkpoint else run(None)
            except ClientError as error:
                if not watch:
                    raise
                lines = [str(error), *getattr(error, "__notes__", ())]
                _echo((f"{_now()}  cannot audit: {line}" for line in lines), err=True)
                if output == "json":
                    click.echo(json.dumps({"error": "\n".join(lines), "exit_code": FAILED}))
            except DamagedPage as error:
                raise _DamageFound(str(error)) from error
            else:
                if output == "json":
                    click.echo(json.dumps(report_to_json(report)))
                else:
                    *details, summary = describe_report(report, is_offline=files)
                    _echo([*details, f"{_now()}  {summary}" if watch else summary])
                if not watch:
                    sys.exit(AUDIT_FAILED if report.findings else INCOMPLETE if report.absent else OK)
            time.sleep(_WATCH_INTERVAL_S)


# -- payment --------------------------------------------------------------------


@click.group(cls=Group)
def payment() -> None:
    """List payments, investigate or reverse a payment, or void an authorization."""


payment.add_command(payment_refund)
payment.add_command(payment_void)


@payment.command("ls")
@click.option(
    "-n",
    "count",
    metavar="COUNT",
    default=20,
    show_default=True,
    type=click.IntRange(1),
    help="The maximum number of payments to list.",
)
@click.option(
    "--of",
    "user",
    type=fold_user,
    default="",
    metavar="USER",
    help="List only the payments that this user sent or received.",
)
@click.option(
    "--reference",
    type=RECEIPT_REFERENCE,
    default="",
    metavar="DIGITS",
    help="List only the payments with this receipt reference, such as 664-846. The cluster must be running.",
)
@output_option
@folder_option
def payment_ls(*, count: int, user: str, reference: str, output: str, folder: ClusterFolder) -> None:
    """List the most recent payments, including those that were declined.

    The list includes every kind of transaction, such as refunds and deposits. For a settlement, it shows which
    bank paid which other bank outside the cluster.

    This command works even while a local cluster is stopped. A cluster that was deployed with `cluster export`
    must be running.

    \b
    Examples:
      cluster payment ls
      cluster payment ls --of alice -n 1000
    """
    if reference or folder.read_deployment():
        payments = fetch_latest(load_config(folder.config), count, user, reference)
    else:
        payments = read_latest(folder, count, user)
    if output == "json":
        click.echo(json.dumps({"payments": payments}, indent=2))
        return
    rows = [
        (
            format_with_offset(datetime.fromisoformat(each["decided_at"])),
            each.get("transaction_id", each["payment_id"]),
            each.get("kind", "payment"),
            "-" if each.get("kind") in WITHOUT_PAYER else each.get("debtor", each["payer"]),
            each.get("creditor", each["payee"]),
            format_money(each["amount_minor"], each["currency"]),
            _describe_line_outcome(each),
        )
        for each in payments
    ]
    _echo(
        render_table([("TIME", "ID", "KIND", "PAYER", "PAYEE", "AMOUNT", "OUTCOME"), *rows])
        if rows
        else ["No payments."]
    )


def _describe_line_outcome(line: dict[str, Any]) -> str:
    if line.get("kind") == "request":  # The word "committed" would suggest that it was paid.
        return "created"
    return f"{line['outcome']}: {line['reason'].replace('_', ' ')}" if line["reason"] else str(line["outcome"])


def _parse_name(text: str) -> str:
    """Validate an id or a key, and keep it as it was written, for errors. A group's id names its first leg."""
    id_from_name(text)
    return format_transaction_id(*first_leg) if (first_leg := parse_group_id(text)) else text


@payment.command("show")
@click.argument("name", metavar="ID|KEY", type=_parse_name)
@output_option
@folder_option
def payment_show(*, name: str, output: str, folder: ClusterFolder) -> None:
    """Show the gateway's decision on a payment, and each bank's record of that payment.

    Identify the payment by its transaction ID (ID), which begins with `txn_`, or by its idempotency key (KEY).
    Different users can choose the same idempotency key, so the command shows the payment of every user who has
    used that key.

    \b
    Examples:
      cluster payment show txn_AYkKXayWd0u8zrMCCZqAV2FsaWNlANEU
      cluster payment show salary-2026-12 -o json
    """
    with errors_naming(name, "ID"), connect_gateway(load_config(folder.config)) as gateway:
        response = gateway.call(TracePaymentRequest(payment_id=id_from_name(name)))
    if output == "json":
        click.echo(json.dumps(MessageToDict(response, preserving_proto_field_name=True), indent=2))
        return
    for trace in response.traces:
        _echo(_describe_trace(trace))


def _describe_trace(trace: PaymentTrace) -> list[str]:
    paid = trace.payment
    requested, decided = (_local(each.ToMicroseconds()) for each in (paid.created_at, paid.decided_at))
    decision = f"{describe_outcome(paid)}, requested at {requested}, decided at {decided}, epoch {trace.epoch}"
    banks = []
    for bank in trace.banks:
        if bank.error:
            banks.append((f"{bank.bank}:", f"cannot be queried: {bank.error}"))
        for each in bank.transactions:
            state = TransactionState.Name(each.state).removeprefix("TRANSACTION_STATE_").lower()
            banks.append((f"{bank.bank}:", f"{state} at {_local(each.at_us)}, epoch {each.key.epoch}"))
    return [
        *describe_transaction(trace),
        *render_table([("gateway:", decision), *banks]),
        *([] if banks or int(trace.kind) in GATEWAY_ONLY else ["no bank has a record of it"]),
    ]


@payment.command("explain")
@click.argument("name", metavar="ID|KEY", type=_parse_name)
@output_option
@folder_option
def payment_explain(*, name: str, output: str, folder: ClusterFolder) -> None:
    """Explain why a payment succeeded or failed, or what it is still waiting for.

    Identify the payment by its transaction ID (ID), which begins with `txn_`, or by its idempotency key (KEY).

    The command merges the records of the client's outbox, the gateway, the banks, the audit log and the supervisor
    into one timeline. Each timestamp comes from the clock of the node that recorded the event.

    For a payment group, pass its ID, its key or the ID of any leg. The command then explains all legs together,
    and draws a diagram with a lane for each bank.

    \b
    Examples:
      cluster payment explain txn_AYkKXayWd0u8zrMCCZqAV2FsaWNlANEU
      cluster payment explain salary-2026-12 -o json
    """
    payment_uuid = UUID(split_transaction_id(id_from_name(name))[0])
    with errors_naming(name, "ID"):
        found = gather_evidence(load_config(folder.config), id_from_name(name))
    format_time = _timestamp if output == "json" else _local
    for evidence in found:
        rows = [(format_time(each.at_us), each.node, each.text) for each in make_timeline(evidence)]
        summary, conclusion = describe_transaction(evidence.trace) if evidence.trace else [], conclude(evidence)
        if output == "json":
            timeline = [{"at": at, "node": node, "event": event} for at, node, event in rows]
            parts = {"summary": summary, "timeline": timeline, "conclusion": conclusion}
            ids = {
                "transaction_id": format_transaction_id(payment_uuid.bytes, evidence.initiator),
                "payment_id": str(payment_uuid),
            }
            if evidence.trace:  # The key of a group is not the payment ID of its first leg.
                ids = {field: getattr(evidence.trace.payment, field) for field in ids}
            click.echo(json.dumps(ids | parts))
        else:
            lanes = ["", *draw_text(make_diagram(evidence)), ""] if evidence.trace and evidence.trace.legs else []
            _echo([*summary, *render_table(rows), *lanes, conclusion])


# -- indoubt --------------------------------------------------------------------


@click.group(cls=Group)
def indoubt() -> None:
    """List and resolve payments whose outcome a bank does not know yet.

    A payment is in doubt at a bank from the moment the bank votes to accept it until the bank learns the gateway's
    decision. During that time, the bank holds the money. This normally lasts a few milliseconds.
    """


@indoubt.command("ls")
@output_option
@folder_option
def indoubt_ls(*, output: str, folder: ClusterFolder) -> None:
    """List the transactions that are in doubt at each bank, with their age and their status at the gateway.

    A transaction is in doubt while a bank waits for the gateway's decision on it. It is normal for every payment
    to be in doubt for a few milliseconds.

    The exit code is 0, or 1 if a bank could not be queried.

    \b
    Examples:
      cluster indoubt ls
      cluster indoubt ls -o json | jq '.in_doubt[], .errors'
    """
    transactions, errors = list_in_doubt(load_config(folder.config))
    if output == "json":
        click.echo(json.dumps({"in_doubt": [each._asdict() for each in transactions], "errors": errors}))
    elif transactions:
        rows = [("BANK", "ID", "KIND", "BY", "EPOCH", "AGE", "AMOUNT", "GATEWAY")]
        for each in transactions:
            age = f"{max(0.0, time.time() - each.at_us / 1_000_000):.1f} s"
            amount = format_money(each.amount_minor, each.currency)
            rows.append(
                (each.bank, each.transaction_id, each.kind, each.payer, str(each.epoch), age, amount, each.gateway)
            )
        _echo(render_table(rows))
    elif not errors:
        click.echo("Nothing is in doubt.")
    _echo((f"cannot query {bank}: {error}" for bank, error in errors.items()), err=True)
    sys.exit(FAILED if errors else OK)


@indoubt.command("retry")
@click.argument("banks", type=fold_node, shell_complete=complete_node, nargs=-1, metavar="[BANK...]")
@output_option
@folder_option
def indoubt_retry(*, banks: tuple[str, ...], output: str, folder: ClusterFolder) -> None:
    """Make banks ask the gateway immediately for the outcome of their in-doubt transactions.

    Each BANK is the name of a bank. By default, all banks ask. Even without this command, each bank asks the
    gateway automatically every second or two.

    \b
    Examples:
      cluster indoubt retry
      cluster indoubt retry HDFC
    """
    counts, errors = retry_in_doubt(load_config(folder.config), banks)
    for bank, (asked, answered) in counts.items():
        message = f"{bank}: asked about {asked}, answered: {answered}"
        print_result(output, message, bank=bank, asked=asked, answered=answered)
    if errors:
        raise CommandError("; ".join(f"cannot reach {bank}: {error}" for bank, error in errors.items()))


@indoubt.command("resolve")
@click.argument("bank", type=fold_node, shell_complete=complete_node)
@click.argument("payment_id", metavar="ID", type=PAYMENT_ID)
@click.option(
    "--commit/--abort",
    default=None,
    help="The outcome to give the payment. `--commit` completes the payment, and `--abort` cancels it. One of the"
    " two options is required.",
)
@click.option(
    "--reason",
    required=True,
    help="The reason for your decision. It is recorded permanently, and every later audit shows it.",
)
@by_option
@output_option
@folder_option
def indoubt_resolve(
    *, bank: str, payment_id: str, commit: bool | None, reason: str, actor: str, output: str, folder: ClusterFolder
) -> None:
    """Decide manually the outcome of a payment whose decision was lost with the gateway's database.

    BANK is a bank at which the payment is in doubt, and ID is the payment's transaction ID or payment ID. `cluster
    indoubt ls` shows the bank and the transaction ID. If the payment is a leg of a payment group, the decision
    applies to all legs.

    This manual decision, known as a heuristic decision, is final for the payer and for every bank involved. The
    payer may already have been told a different outcome, so ask the payer first. The gateway records who made the
    decision and why.

    The gateway rejects the decision if it contradicts any existing record, if the payment is still in progress or
    has already been decided, or if one of the payment's banks is unavailable.

    \b
    Examples:
      cluster indoubt resolve HDFC txn_AYkKXayWd0u8zrMCCZqAV2FsaWNlANEU --abort --reason "restored"
    """
    if commit is None:
        # With `required`, click would mention only --commit.
        raise click.UsageError("give the outcome: --commit or --abort")
    outcome = "committed" if commit else "aborted"
    key = resolve_in_doubt(load_config(folder.config), bank, payment_id, commit=commit, actor=actor, reason=reason)
    transaction_id, (uuid, payer) = format_transaction_id(*key), key
    message = f"{bank}: the payment {transaction_id} of {payer} is resolved as {outcome}"
    ids = {"transaction_id": transaction_id, "payment_id": str(UUID(bytes=uuid))}
    if is_leg_id(uuid):
        ids["group_id"] = format_group_id(*key)
        message += f", and so are all other legs of the group {ids['group_id']}"
    print_result(output, message, bank=bank, **ids, payer=payer, outcome=outcome)


def _echo(lines: Iterable[str], *, err: bool = False) -> None:
    for line in lines:
        click.echo(line, err=err)


def _now() -> str:
    return format_local(datetime.now(UTC))


def _local(at_us: int) -> str:
    return format_with_offset(datetime.fromtimestamp(at_us / 1_000_000, UTC), "microseconds") if at_us else "-"


def _timestamp(at_us: int) -> str:
    return datetime.fromtimestamp(at_us / 1_000_000, UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ") if at_us else "-"
