"""`cluster bank status`."""

import json
import sys
from pathlib import Path
lazy from zoneinfo import ZoneInfo

import click

from orchestrator.cli.bank.connection import bank_options, find_gateway, find_node
from orchestrator.cli.options import output_option
from orchestrator.output.errors import NEEDS_ATTENTION
lazy from nodes.common.local_time import set_zone
lazy from orchestrator.admin.bank.status import describe_status, fetch_status, status_to_json


@click.command("status")
@bank_options
@output_option
def bank_status(*, folder: Path, bank: str | None, gateway: str | None, output: str) -> None:
    """Show the bank's node, position, cap, open debts and claims, and what waits for the bank.

    The command asks both the bank's node and the gateway, and shows what it can if one of them is down. Each line
    that begins with `!` needs attention. The exit code is 16 if there is such a line, and otherwise 0, so a cron
    job can raise an alert.

    \b
    Examples:
      cluster bank status
      cluster bank status -o json
    """
    address, tls = find_gateway(folder=folder, bank=bank, gateway=gateway)
    status = fetch_status(address, find_node(folder, tls.identity.name), tls)
    if status.gateway:
        set_zone(ZoneInfo(status.gateway.time_zone))
    click.echo(json.dumps(status_to_json(status)) if output == "json" else "\n".join(describe_status(status)))
    if status.warnings:
        sys.exit(NEEDS_ATTENTION)
