"""`cluster user leave`."""

import sys
from functools import partial
from pathlib import Path
from typing import Any
from uuid import uuid4

import click

from interbank.money import format_money
from nodes.common.progress import Progress
from orchestrator.cli.money.funding_files import ask
from orchestrator.cli.options import by_option, folder_option, ignore_column_option, output_option
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.console import print_result, render_table
from orchestrator.output.errors import DECLINED, OK
lazy from interbank.deadlines import deadlines
lazy from interbank.v1 import admin_pb2 as pb
lazy from nodes.spreadsheets.command_files import command_choices, open_list
lazy from nodes.spreadsheets.leavers_file import read_leavers
lazy from orchestrator.admin.client import connect_gateway
lazy from orchestrator.admin.registry.users import confirm, require_running
lazy from orchestrator.config.cluster_yaml import load_config

_MEMBERS_PER_CALL = 100


@click.command("leave")
@click.argument("names", nargs=-1)
@click.option(
    "--list",
    "file",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="A CSV file or a workbook with a user name in each row, optionally followed by an IBAN and its holder.",
)
@click.option("--encoding", default="", metavar="NAME", help="The file's character encoding, if it is not UTF-8.")
@ignore_column_option
@click.option("--reason", required=True, help="The reason for this change. It is recorded permanently.")
@click.option("--dry-run", is_flag=True, help="Show the balances and the obstacles, but change nothing.")
@click.option("-y", "--yes", is_flag=True, help="Do not ask for confirmation.")
@by_option
@output_option
@folder_option
def user_leave(
    *, names: tuple[str, ...], file: Path | None, output: str, folder: ClusterFolder, **options: Any
) -> None:
    """Let up to 10,000 members leave.

    The command shows their balances, and asks before it withdraws them, closes the accounts and disables the
    logins. The next payout run for members pays the money. If the command is interrupted, repeat it: it counts
    those who have left earlier, and finishes the others.

    The exit code is 3 if a member is left out, for example because her account is frozen.

    \b
    Examples:
      cluster user leave m4821 --reason "membership ended"
      cluster user leave --list graduates.csv --reason graduated
    """
    if bool(names) == bool(file):
        raise click.UsageError("give either the members' user names or --list")
    leavers = [pb.Leaver(name=name) for name in names]
    if file:
        with open_list(file) as content:
            leavers, warnings = read_leavers(
                content, command_choices(options["encoding"], options["ignored_columns"])
            )
        for warning in warnings:
            click.echo(f"WARNING: {warning}", err=True)
    query = pb.PreviewOffboardingRequest(leavers=leavers)
    require_running(config := load_config(folder.config))
    money = partial(format_money, currency=config.currency)
    with connect_gateway(config) as gateway:
        rows = gateway.call(query, deadlines.bulk_call_s).rows
        left_out = {row.leaver.name: row.obstacle for row in rows if row.obstacle and not row.has_left}
        left_earlier = [row.leaver.name for row in rows if row.has_left]
        ready = [row for row in rows if not row.obstacle]
        amounts = {row.leaver.name: sum(each.amount_minor for each in row.leaver.balances) for row in ready}
        table = [[row.leaver.name, money(amounts[row.leaver.name]), row.destination] for row in ready]
        if ready:
            click.echo("\n".join(render_table([["NAME", "BALANCE", "PAYOUT"], *table])), err=True)
        if options["dry_run"]:
            ready = []
        if ready and not options["yes"]:
            ask(f"Let {len(ready):,} of {len(rows):,} leave, and withdraw {money(sum(amounts.values()))}?")
        why = {"actor": options["actor"], "reason": options["reason"], "idempotency_key": uuid4().hex}
        with Progress(total=len(ready)) as progress:
            for start in range(0, len(ready), _MEMBERS_PER_CALL):
                progress.update(f"{start:,} of {len(ready):,} members are done", start)
                leavers = [row.leaver for row in ready[start : start + _MEMBERS_PER_CALL]]
                request = pb.OffboardUsersRequest(leavers=leavers, **why)
                report = confirm(partial(gateway.call, request, deadlines.slow_call_s))
                left_out |= {each.name: each.obstacle for each in report.left_out}
    left = [row.leaver.name for row in ready if row.leaver.name not in left_out]
    withdrawn_minor = sum(amounts[name] for name in left)
    lines = [f"{name} is left out: {obstacle}" for name, obstacle in left_out.items()]
    lines.append(f"left: {len(left):,} of {len(rows):,}, with {money(withdrawn_minor)} to pay out")
    if left_earlier:
        lines.append(f"left earlier: {len(left_earlier):,}")
    members = {"left": left, "left_earlier": left_earlier, "left_out": left_out}
    print_result(output, "\n".join(lines), **members, withdrawn_minor=withdrawn_minor)
    sys.exit(DECLINED if left_out else OK)
