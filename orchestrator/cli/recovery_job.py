"""The program of the exported job that recovers the gateway."""

import os
import shlex
import sys
from pathlib import Path
from typing import Any

import click
from msgspec.structs import replace

from interbank.names import fold_bank, fold_user
from interbank.sanitize import escape_unprintable
from nodes.common.location import parse_database
from orchestrator.cli.backup import uncertain_access_option
from orchestrator.cli.main import main
from orchestrator.cli.recover import describe_recovery, require_attribution
from orchestrator.output.errors import sigterm_as_ctrl_c
from orchestrator.proxy.addresses import GATEWAY
from orchestrator.recovery.access import AccessChoice
from orchestrator.recovery.in_place import Replicas, read_backups, recover_gateway
from orchestrator.recovery.replay import Heads
from orchestrator.recovery.roll_forward import RecoveryOrder

_LEDGERS_ADVICE = (
    "pass --bank NAME FILE for each ledger that has survived, and --without-ledgers to give up any payments that"
    " only the other ledgers have recorded"
)


@click.command(context_settings={"ignore_unknown_options": True})
@click.argument("node", type=click.Choice([GATEWAY]), expose_value=False)
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
@click.option(
    "--backup", type=Path, required=True, help="A backup, or a directory of backups, which may be empty."
)
@click.option("--backup-key", type=Path, required=True, help="The file with the key that authenticates backups.")
@click.option("--banks", default="", help="The names of all banks, separated by commas.")
@click.option("--replicas", default=1, help="The number of the gateway's processes.")
@click.option("--replica-log", type=Path, multiple=True, help="The commit log directory of another replica.")
@click.option("--replica-head", multiple=True, help="The value that another replica's job has printed.")
@click.option("--bank", type=(fold_bank, parse_database), multiple=True, help="A bank's name and its database.")
@click.option("--without-ledgers", is_flag=True, help="Continue even if a ledger may contain unlogged payments.")
@click.option("--reason", default="recovery job", help="The reason that every later audit shows.")
@click.option("--by", type=fold_user, default="operator", help="The name of the person responsible.")
@click.option("--unauthenticated", is_flag=True, help="Accept a backup or a log whose HMAC cannot be checked.")
@click.option("--dry-run", is_flag=True, help="Build and audit the new database, but replace nothing.")
@uncertain_access_option
def job(arguments: tuple[str, ...], **options: Any) -> None:
    """Recover the database of a stopped process in place. ARGUMENTS are that process's own options.

    Further options are read from the environment variable RECOVER_OPTIONS.
    """
    require_attribution(options["by"], options["reason"])
    order = RecoveryOrder(
        actor=options["by"],
        reason=options["reason"],
        heads=Heads([], None, unauthenticated=options["unauthenticated"]),
        choice=options["choice"] and AccessChoice(options["choice"]),
        remote_banks=options["banks"].split(","),
        ledgers_advice=_LEDGERS_ADVICE,
        waives_ledgers=options["without_ledgers"],
        needs_full_audit=options["unauthenticated"],
        dry_run=options["dry_run"],
        announce=lambda line: click.echo(escape_unprintable(line)),
    )
    for bank, ledger in options["bank"]:
        if bank not in order.remote_banks or (isinstance(ledger, Path) and not ledger.is_file()):
            raise click.UsageError(f"--bank needs one of the names {options['banks']}, and an existing database")
    order = replace(order, backups=read_backups(options["backup"], options["backup_key"], order))
    with sigterm_as_ctrl_c():
        replicas = Replicas(options["replicas"], options["replica_log"], options["replica_head"])
        result = recover_gateway(arguments, order, replicas, dict(options["bank"]))
    for line in describe_recovery(result, dry_run=order.dry_run, unauthenticated=options["unauthenticated"]):
        click.echo("\n".join(map(escape_unprintable, line.splitlines())))


if __name__ == "__main__":
    try:
        sys.argv += shlex.split(os.environ.get("RECOVER_OPTIONS", ""))
    except ValueError as error:
        sys.exit(f"error: RECOVER_OPTIONS must be quoted as in a shell: {error}")
    main(job)
