"""`cluster account`, `payment refund` and `payment void`: the transactions that an operator orders."""

import json
import sys
from typing import Any

import click

from interbank.money import format_money
from interbank.names import (
    fold_bank,
    fold_user,
    normalize_account,
    payment_id_from_key,
    split_name,
    transaction_id_from_key,
)
from interbank.typed_amounts import read_amount
from nodes.common.errors import CommandError
from nodes.core.funding.batches import is_derived_id
from nodes.core.kinds import FROM_BANK, FUNDING
from nodes.core.models import BY_OPERATOR, Kind, Reason
from nodes.core.short_references import parse_short_reference
from nodes.presentation.declines import explain_decline
from orchestrator.cli.money.bank_statements import deposit_statement
from orchestrator.cli.money.funding_files import cash_option, deposit_file, withdraw_file
from orchestrator.cli.money.rescued import mark_cash, rescued
from orchestrator.cli.options import Group, by_option, folder_option, output_option
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.console import print_result, render_table
from orchestrator.output.errors import DECLINED, FAILED, OK, OutcomeUnknownError
lazy from interbank import ClientError, IdempotencyConflict, retry
lazy from interbank.arguments import new_payment_id
lazy from interbank.v1 import account_pb2 as pb
lazy from interbank.v1 import payment_pb2
lazy from interbank.v1.account_pb2 import (
    ChangeAccountRequest,
    ListAccountsRequest,
    ReversePaymentRequest,
    VoidAuthorizationRequest,
)
lazy from interbank.v1.payment_pb2 import TransactionKind
lazy from nodes.core.ledger import AccountStatus
lazy from orchestrator.admin.client import AdminClient, connect_gateway
lazy from orchestrator.admin.money.accounts import list_accounts
lazy from orchestrator.config.cluster_yaml import load_config

type _Decided = pb.ChangeAccountResponse | pb.ReversePaymentResponse | pb.VoidAuthorizationResponse

_RETRY_FOR_S = 30.0
_SUMS = "posted", "held", "reserved", "available"


@click.group(cls=Group)
def account() -> None:
    """List accounts, deposit and withdraw money, and freeze or close accounts."""


account.add_command(deposit_file)
account.add_command(deposit_statement)
account.add_command(withdraw_file)
account.add_command(rescued)
account.add_command(mark_cash)


@account.command("ls")
@click.option("--bank", type=fold_bank, default="", metavar="BANK", help="List only the accounts at this bank.")
@click.option(
    "--of", "user", type=fold_user, default="", metavar="USER", help="List only the accounts of this user."
)
@click.option(
    "--status", type=click.Choice(["active", "frozen", "closed"]), help="List only the accounts with this status."
)
@output_option
@folder_option
def account_ls(*, bank: str, user: str, status: str | None, output: str, folder: ClusterFolder) -> None:
    """List accounts with their status and balances.

    In the table, POSTED is the balance in the ledger, HELD is set aside for payments in progress, RESERVED is set
    aside for open authorizations, and AVAILABLE is what the owner can spend.

    The exit code is 0, or 1 if a bank is unavailable and its accounts could not be listed.

    \b
    Examples:
      cluster account ls --of alice
      cluster account ls --bank HDFC --status frozen -o json
    """
    request = ListAccountsRequest(bank=bank, user=user)
    if status:
        request.status = payment_pb2.AccountStatus.ValueType(AccountStatus[status.upper()])
    with connect_gateway(load_config(folder.config)) as gateway:
        listed = list_accounts(gateway, request)
    names = {each.value: each.name.lower() for each in AccountStatus}
    accounts: list[dict[str, Any]] = [
        {"account": each.account, "status": names.get(each.status, "unknown"), "currency": each.currency}
        | {f"{name}_minor": getattr(each, f"{name}_minor") for name in _SUMS}
        for each in listed.accounts
    ]
    if output == "json":
        click.echo(json.dumps({"accounts": accounts, "unavailable_banks": list(listed.unavailable_banks)}))
    elif accounts:
        rows = [["ACCOUNT", "STATUS", *map(str.upper, _SUMS)]]
        for each in accounts:
            sums = [format_money(each[f"{name}_minor"], each["currency"]) for name in _SUMS]
            rows.append([each["account"], each["status"], *sums])
        click.echo("\n".join(render_table(rows)))
    elif not listed.unavailable_banks:
        click.echo("No accounts.")
    for name in listed.unavailable_banks:
        click.echo(f"{name} is unavailable, so its accounts are missing from this list", err=True)
    sys.exit(FAILED if listed.unavailable_banks else OK)


def _parse_key(key: str) -> str:
    if is_derived_id(payment_id := payment_id_from_key(key)):
        raise ValueError("a version 8 UUID is reserved for lists, payouts and bank transfers: choose another key")
    return payment_id


def _transaction_options(command: Any, *, is_id_required: bool = False) -> Any:
    key = (
        "An idempotency key for this change, which can be any text. If you repeat the command with the same key,"
        " it reports the original outcome and does not make the change again."
    )
    id_option = click.option(
        "--id", "payment_id", type=_parse_key, required=is_id_required, metavar="KEY", help=key
    )
    reason_option = click.option(
        "--reason", "memo", required=True, help="The reason for this change. It is recorded permanently."
    )
    return id_option(reason_option(by_option(output_option(folder_option(command)))))


def _parse_amount(text: str, currency: str, parameter: str) -> int:
    try:
        return read_amount(text, currency)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint=parameter) from None


def _add_change(name: str, kind: Kind, summary: str, details: str, example: str) -> None:
    """Add the command ``account NAME``, which orders a transaction of ``kind``."""

    def change(*, amount: str = "0", output: str, folder: ClusterFolder, **fields: Any) -> None:
        config = load_config(folder.config)
        fields |= {"amount_minor": _parse_amount(amount, config.currency, "AMOUNT"), "currency": config.currency}
        request = ChangeAccountRequest(kind=TransactionKind.ValueType(kind), **fields)
        with connect_gateway(config) as gateway:
            _order(gateway, request, output)

    moves_money = kind in FUNDING
    command = _transaction_options(change, is_id_required=moves_money)
    command = click.argument("amount")(cash_option(command)) if moves_money else command
    arguments = "ACCOUNT has the form USER@BANK."
    if moves_money:
        arguments += " AMOUNT is in the cluster's currency, such as 100 or 99.50."
    paragraphs = (
        summary,
        f"{arguments} {details}",
        "The exit code is 0 if the transaction is committed, and 3 if it is declined.",
        f"\b\nExamples:\n  cluster account {name} alice@HDFC {example}",
    )
    account.command(name, help="\n\n".join(paragraphs))(click.argument("account", type=normalize_account)(command))


_add_change(
    "deposit",
    Kind.DEPOSIT,
    "Add money to an account.",
    "The deposit is recorded as a transaction, and the account's owner sees the reason as its memo.",
    "100 --id slip-17 --reason top-up --cash",
)
_add_change(
    "withdraw",
    Kind.WITHDRAWAL,
    "Take money out of an account.",
    "The withdrawal is recorded as a transaction, and the account's owner sees the reason as its memo.",
    "100 --id slip-18 --reason payout --cash",
)
_add_change(
    "freeze",
    Kind.FREEZE,
    "Freeze an account, so that it can neither send nor receive money.",
    "The account's owner sees that it is frozen, but does not see the reason. Use `cluster account unfreeze` to"
    " lift the freeze.",
    '--reason "case 12"',
)
_add_change(
    "unfreeze",
    Kind.UNFREEZE,
    "Unfreeze an account, so that it can send and receive money again.",
    "This command reverses `cluster account freeze`.",
    '--reason "case 12"',
)
_add_change(
    "close",
    Kind.CLOSE,
    "Close an empty account permanently.",
    "Before you close an account, void its open authorizations and withdraw its balance. A closed account cannot"
    " be reopened.",
    '--reason "moved abroad"',
)


@click.command("refund")
@click.argument("original_id", metavar="ID")
@click.option("--amount", metavar="AMOUNT", help="Return only this amount, such as 12.50. It requires `--id`.")
@_transaction_options
def payment_refund(*, amount: str | None, output: str, folder: ClusterFolder, **fields: Any) -> None:
    """Reverse a payment, by refunding it on behalf of its payee.

    ID is the payment's transaction ID, which `cluster payment ls` shows. By default, everything that has not been
    refunded yet is returned, so repeating the command cannot repay twice.

    Both parties see your reason and your name, so pass `--by`. Otherwise they see your login, such as root.

    No second approver is needed, because the command uses the operator's certificate, whose holder administers the
    cluster and could switch that safeguard off.

    The exit code is 0 if the refund is committed, and 3 if it is declined, for example because the payee has too
    little money or the payment has already been refunded.

    \b
    Examples:
      cluster payment refund txn_AYkKXayWd0u8zrMCCZqAV2FsaWNlANEU --reason "wrong stall" --by olga
    """
    if reference := parse_short_reference(fields["original_id"]):
        raise click.UsageError(
            f"{reference} is a receipt's reference, which several payments can share:"
            f" find the payment's ID with `cluster payment ls --reference {reference}`"
        )
    if amount is not None and not fields["payment_id"]:
        raise click.UsageError("--amount needs --id, so that repeating the command cannot return the amount twice")
    config = load_config(folder.config)
    amount_minor = None if amount is None else _parse_amount(amount, config.currency, "--amount")
    with connect_gateway(config) as gateway:
        _order(gateway, ReversePaymentRequest(amount_minor=amount_minor, **fields), output)


@click.command("void")
@click.argument("name", metavar="ID|KEY")
@click.option(
    "--of",
    "user",
    type=fold_user,
    default="",
    metavar="USER",
    help="The user who chose the idempotency key KEY. This option is not needed with a transaction ID.",
)
@_transaction_options
def payment_void(*, name: str, user: str, output: str, folder: ClusterFolder, **fields: Any) -> None:
    """Void an authorization on behalf of its payee, and release the reserved money.

    Normally only the payee can void an authorization. Use this command if the payee cannot or will not do so.

    Identify the authorization by ID, which is the transaction ID of the authorization or of its payment request.
    Alternatively, give its idempotency key as KEY, and pass the user who chose that key in `--of`.

    The exit code is 0 if the authorization is voided, and 3 if the void is declined.

    \b
    Examples:
      cluster payment void order-1042 --of alice --reason "the shop has closed"
    """
    try:
        found_id, key = split_name(name)
        if key and not user:
            raise ValueError(
                "this is not a transaction ID; if it is an idempotency key, pass the user who chose it in --of"
            )
        fields |= (
            {"original_id": transaction_id_from_key(key, user)}
            if key
            else {"original_id": found_id, "original_payer": user}
        )
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="ID|KEY") from error
    with connect_gateway(load_config(folder.config)) as gateway:
        _order(gateway, VoidAuthorizationRequest(**fields), output)


def _order(gateway: AdminClient, request: Any, output: str) -> None:
    """Repeat a request, under one id, until the gateway has decided it. Report the outcome and exit."""
    request.payment_id = request.payment_id or new_payment_id()
    transaction_id = transaction_id_from_key(request.payment_id, BY_OPERATOR)
    try:
        response: _Decided = retry.call_with_retries(lambda: gateway.call(request), _RETRY_FOR_S)
    except IdempotencyConflict as error:
        raise CommandError(
            f"this --id was used for a different request: `cluster payment show {transaction_id}` shows it"
        ) from error
    except ClientError as error:
        advice = f"repeat the command with --id {request.payment_id}"
        if error.may_have_moved:
            raise OutcomeUnknownError(f"{error}\nthe outcome is unknown: {advice}") from error
        if retry.is_transient(error):
            error.add_note(f"nothing was changed: {advice}")
        raise
    decided = response.payment
    kind, reason = Kind(decided.kind).name.lower(), Reason(decided.reason).name.lower() if decided.reason else ""
    name = decided.payee_account if Kind(decided.kind) in FROM_BANK else decided.payer_account
    amount = f" of {format_money(decided.amount_minor, decided.currency)}" if decided.amount_minor else ""
    outcome = "declined" if reason else "committed"
    recipient = f" to {decided.payee_account}" if decided.reversed_by else ""
    explanation = getattr(response, "explanation", "")
    details = [f"{name}: {kind}{amount}{recipient} {outcome}"]
    if reason:
        details.append(explanation or explain_decline(decided.reason))
    if Reason(decided.reason) is Reason.BANK_UNAVAILABLE:
        details.append("when the bank is available, try again with a new --id")
    replay = " (the recorded outcome of this --id; nothing was done again)" if response.replayed else ""
    fields: dict[str, Any] = {"payment_id": decided.payment_id, "kind": kind, "account": name, "outcome": outcome}
    fields |= {
        "transaction_id": transaction_id,
        "reason": reason,
        "amount_minor": decided.amount_minor,
        "currency": decided.currency,
    }
    fields |= {"explanation": explanation} if explanation else {}
    print_result(output, ": ".join(details) + replay, **fields, replayed=response.replayed)
    sys.exit(DECLINED if reason else OK)
