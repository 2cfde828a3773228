"""The `settlement` commands: the banks' positions, and settlement windows."""

import json
import sys
from itertools import islice
from typing import TYPE_CHECKING

import click

from orchestrator.cli.options import Group, by_option, folder_option, output_option
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.errors import AUDIT_FAILED, CommandError

if TYPE_CHECKING:
    from interbank.v1.settlement_pb2 import Window
    from orchestrator.ops.admin_client import AdminClient

_NUMBER = click.IntRange(1, sys.maxsize)


class _SettlementGroup(Group):
    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        is_default = not args or (args[0].startswith("-") and args[0] not in ctx.help_option_names)
        return super().parse_args(ctx, ["positions", *args] if is_default and not ctx.resilient_parsing else args)


@click.group(cls=_SettlementGroup)
def settlement() -> None:
    """Show what the banks owe each other, and close and settle windows. The default command is `positions`."""


@settlement.command()
@output_option
@folder_option
def positions(*, output: str, folder: ClusterFolder) -> None:
    """Show the unsettled position of each bank: + is what the others owe it, - is what it owes them.

    The positions are those of the banks' clearing accounts at one consistent snapshot, so they sum to zero.
    With more than ten banks, `-o wide` shows who owes whom.

    Exit code: 0, or 8 if the positions do not sum to zero.

    \b
    Examples:
      cluster settlement
      cluster settlement positions -o json
    """
    from nodes.core.settlement import check_positions
    from orchestrator.config.cluster_yaml import load_config
    from orchestrator.ops.settlement import current_settlement

    result = current_settlement(load_config(folder.config))
    click.echo(
        json.dumps(result.to_json()) if output == "json" else "\n".join(result.describe(wide=output == "wide"))
    )
    if imbalances := check_positions(result.positions):
        click.echo("\n".join(imbalances), err=True)
        sys.exit(AUDIT_FAILED)


@settlement.command()
@click.option("-n", "count", default=20, show_default=True, type=_NUMBER, help="How many to show.")
@output_option
@folder_option
def ls(*, count: int, output: str, folder: ClusterFolder) -> None:
    """List the settlement windows, newest first.

    \b
    Examples:
      cluster settlement ls -n 100
    """
    from orchestrator.ops.settlement import describe_windows, summary_to_json

    with _connect(folder) as gateway:
        windows = list(islice(gateway.list_windows(), count))
    document = {"windows": [summary_to_json(each) for each in windows]}
    click.echo(json.dumps(document) if output == "json" else "\n".join(describe_windows(windows)))


@settlement.command()
@click.argument("number", metavar="[WINDOW]", type=_NUMBER, required=False)
@output_option
@folder_option
def show(*, number: int | None, output: str, folder: ClusterFolder) -> None:
    """Show the report of a window, by default the open one: each bank's totals, and who pays whom.

    \b
    Examples:
      cluster settlement show 7 -o json
    """
    with _connect(folder) as gateway:
        _print(gateway.get_window(number or 0), output)


@settlement.command()
@click.argument("number", metavar="[WINDOW]", type=_NUMBER, required=False)
@by_option
@output_option
@folder_option
def close(*, number: int | None, actor: str, output: str, folder: ClusterFolder) -> None:
    """Close the open window and show its report. Payments continue in the next window.

    With the window's number the command is safe to repeat, because a closed window is only shown.

    \b
    Examples:
      cluster settlement close
      cluster settlement close 7 -o json
    """
    from interbank import ClientError, retry

    with _connect(folder) as gateway:
        number = number or gateway.get_window().number
        try:
            response = gateway.close_window(number, actor)
        except (ClientError, KeyboardInterrupt) as error:
            if not isinstance(error, ClientError) or retry.is_transient(error):
                repeat = f"`cluster settlement close {number}`, which cannot close the next window"
                click.echo(f"The outcome is unknown. Repeat the command as {repeat}.", err=True)
            raise
    if response.replayed:
        click.echo(f"Window {response.window.number} was already closed; nothing has changed.", err=True)
    _print(response.window, output, replayed=response.replayed)


@settlement.command()
@click.argument("number", metavar="WINDOW", type=_NUMBER)
@click.option("--reference", required=True, help="Identifies the banks' transfers; recorded permanently.")
@by_option
@output_option
@folder_option
def settle(*, number: int, reference: str, actor: str, output: str, folder: ClusterFolder) -> None:
    """Confirm that the banks have paid the debts of a closed window outside the cluster.

    Their positions go down by these debts. Windows are settled in order. The command is safe to repeat, and
    continues where it was interrupted.

    Exit code: 0 if the window is settled, otherwise 1.

    \b
    Examples:
      cluster settlement settle 7 --reference "RTGS 2026-12-18/4711"
    """
    from orchestrator.ops.settlement import describe_debt

    with _connect(folder) as gateway:
        response = gateway.settle_window(number, reference, actor)
    if response.remaining:
        remaining = "".join(f"\n  {describe_debt(each)}: {each.error}" for each in response.remaining)
        raise CommandError(
            f"window {number} is not settled yet; run the same command again to record the rest:{remaining}"
        )
    if response.replayed:
        click.echo(f"Window {number} was already settled; nothing has changed.", err=True)
    _print(response.window, output, replayed=response.replayed)


def _connect(folder: ClusterFolder) -> "AdminClient":
    from orchestrator.config.cluster_yaml import load_config
    from orchestrator.ops.admin_client import connect_gateway

    return connect_gateway(load_config(folder.config))


def _print(window: "Window", output: str, **fields: object) -> None:
    from orchestrator.ops.settlement import describe_report, report_to_json

    click.echo(
        json.dumps(report_to_json(window) | fields) if output == "json" else "\n".join(describe_report(window))
    )
