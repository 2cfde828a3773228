"""`cluster retire`: let a bank leave the cluster."""

import click

from orchestrator.cli.options import by_option, folder_option, output_option
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.console import print_result
from orchestrator.output.formats import pluralize
lazy from interbank.names import normalize_bank
lazy from interbank.v1.admin_pb2 import RetireBankRequest
lazy from orchestrator.admin.registry.settings import note_applied
lazy from orchestrator.admin.retire import retire_bank
lazy from orchestrator.config.cluster_yaml import load_config
lazy from orchestrator.config.topology import delivery_hint


@click.command()
@click.argument("bank")
@click.option("--reason", help="Why the bank leaves. It is recorded permanently, and required without --dry-run.")
@click.option("--dry-run", is_flag=True, help="List the obstacles, without changing anything.")
@click.option(
    "--leave-balances",
    is_flag=True,
    help="Retire the bank even if its accounts are not empty, or if it is down. The bank then owes the balances to"
    " its customers outside the cluster.",
)
@by_option
@output_option
@folder_option
def retire(
    *,
    bank: str,
    reason: str | None,
    dry_run: bool,
    leave_balances: bool,
    actor: str,
    output: str,
    folder: ClusterFolder,
) -> None:
    """Remove BANK from the running cluster for good, or list whatever prevents that.

    The bank's debts must be settled, its authorizations and recalls must have ended, and its accounts must be
    empty. The command then revokes the mandates and cancels the payment requests that use the bank, revokes its
    certificate, stops its local processes, and lists it under `retired_banks` in cluster.yaml. Its payments stay
    on record, but can no longer be refunded. You cannot undo a retirement, or use the name again.

    The exit code is 1 if there are obstacles. It is safe to run the command again.

    \b
    Examples:
      cluster retire SBI --dry-run
      cluster retire SBI --reason "merged into HDFC"
    """
    if not (reason or dry_run):
        raise click.UsageError("give the reason for the retirement with --reason")
    try:
        bank = normalize_bank(bank)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="BANK") from error
    config = load_config(folder.config)
    request = RetireBankRequest(
        bank=bank, actor=actor, reason=reason or "dry run", dry_run=dry_run, leave_balances=leave_balances
    )
    response = retire_bank(config, request)
    ended = (
        f"{pluralize(response.mandates, 'mandate')} and {pluralize(response.payment_requests, 'payment request')}"
    )
    if response.obstacles:
        lines = [f"{bank} cannot be retired yet:", *(f"  - {obstacle.text}" for obstacle in response.obstacles)]
    elif dry_run and bank in config.retired_banks:
        lines = [f"{bank} is already listed under `retired_banks`. Nothing was changed: this is a dry run."]
    elif dry_run:
        lines = [f"{bank} can be retired, which would end {ended}. Nothing was changed: this is a dry run."]
        lines.append("The display names of the users who have no other bank would be erased.")
        if leave_balances:
            request.leave_balances = False
            lines += [
                f"WARNING: --leave-balances overrides this: {each.text}"
                for each in retire_bank(config, request).obstacles
            ]
    else:
        lines = [f"{bank} is retired, and its certificate is revoked. This ended {ended}."]
        if config.deployment:
            lines.append(f"Remove the bank's service, {delivery_hint(config.deployment)}.")
        elif any(member.node == bank for member in config.remote_members):
            lines.append("Stop the bank's processes on the other hosts.")
        lines += note_applied(load_config(folder.config))
        lines.append("Take a new backup with `cluster backup`.")
    print_result(
        output,
        "\n".join(lines),
        bank=bank,
        dry_run=dry_run,
        obstacles=[{"code": obstacle.code, "text": obstacle.text} for obstacle in response.obstacles],
        mandates=response.mandates,
        payment_requests=response.payment_requests,
    )
    if response.obstacles:
        click.get_current_context().exit(1)
