"""The group `cluster bank`. Each subject has its own module beside this one."""

import click

from orchestrator.cli.bank.confirm import bank_confirm
from orchestrator.cli.bank.payments import bank_payments, bank_report
from orchestrator.cli.bank.recalls import bank_recall
from orchestrator.cli.bank.status import bank_status
from orchestrator.cli.options import Group


@click.group(cls=Group)
def bank() -> None:
    """Run a member bank's own business, acting as that bank.

    These commands are for a bank's staff, who run them in the bank's directory. They authenticate with the bank's
    certificate, so they need neither the cluster's directory nor the operator's key, and they show only what
    concerns this bank.
    """


bank.add_command(bank_status)
bank.add_command(bank_report)
bank.add_command(bank_payments)
bank.add_command(bank_confirm)
bank.add_command(bank_recall)
