"""`cluster bank status`."""

from typing import Any

import click

from orchestrator.cli.bank.connection import bank_options, connect
from orchestrator.cli.options import output_option
from orchestrator.output.console import print_result


@click.command("status")
@bank_options
@output_option
def bank_status(*, output: str, **options: Any) -> None:
    """Show whether the gateway is connected to the bank's node.

    \b
    Examples:
      cluster bank status
    """
    from interbank.v1.member_bank_pb2 import GetBankStatusRequest

    with connect(**options) as gateway:
        status = gateway.call(GetBankStatusRequest())
    state = "connected" if status.is_connected else "not connected"
    print_result(output, f"{status.bank} is {state}.", bank=status.bank, is_connected=status.is_connected)
