"""The program of the exported job that recovers the gateway."""

import os
import shlex
import sys
from pathlib import Path
from typing import Any

import click

from nodes.recovery.in_place import Surroundings, read_gateway_options, recover_gateway
from orchestrator.admin.client import AdminClient
from orchestrator.cli.backups.recover import (
    from_repository_option,
    keep_local_option,
    print_recovery,
    read_options,
    recovery_options,
    to_option,
)
from orchestrator.cli.main import main
from orchestrator.output.errors import sigterm_as_ctrl_c

_DIRECTORY = click.Path(path_type=Path, exists=True, file_okay=False)


@click.command(context_settings={"ignore_unknown_options": True})
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
# The export sets the hidden options.
@click.option("--scheduled-backups", type=Path, required=True, hidden=True)
@click.option("--backup-key", type=Path, required=True, hidden=True)
@click.option("--bank-address", type=(str, str), multiple=True, hidden=True)
@click.option("--replicas", default=1, hidden=True)
@click.option(
    "--backup", type=_DIRECTORY, help="A backup, or a directory of backups, to use instead of the scheduled ones."
)
@click.option("--replica-log", type=_DIRECTORY, multiple=True, help="A further commit log, or a copy of one.")
@to_option
@from_repository_option
@keep_local_option
@recovery_options
def job(arguments: tuple[str, ...], **values: Any) -> None:
    """Run `cluster recover` on the volumes of a stopped gateway. ARGUMENTS are that gateway's own options.

    Further options are read from the environment variable RECOVER_OPTIONS.
    """
    options = read_options(values)
    gateway = read_gateway_options(arguments)
    around = Surroundings(
        backups=values["scheduled_backups"],
        backup_key=values["backup_key"],
        banks=dict(values["bank_address"]),
        connect=AdminClient,
        replicas=values["replicas"],
        other_logs=values["replica_log"],
    )
    with sigterm_as_ctrl_c():
        result = recover_gateway(gateway, around, options)
    print_recovery(result, values["output"], dry_run=options.dry_run, is_deployed=True)


if __name__ == "__main__":
    try:
        sys.argv += shlex.split(os.environ.get("RECOVER_OPTIONS", ""))
    except ValueError as error:
        sys.exit(f"error: RECOVER_OPTIONS must be quoted as in a shell: {error}")
    main(job)
