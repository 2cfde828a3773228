"""`cluster settlement`: what the banks owe each other, all at one moment."""

import json
import sys
from pathlib import Path

import click

from orchestrator.cli.options import folder_option, output_option
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.errors import AUDIT_FAILED


@click.command()
@click.option(
    "--between",
    "files",
    nargs=2,
    type=click.Path(path_type=Path, exists=True, dir_okay=False),
    metavar="EARLIER LATER",
    help="Show what changed between two files, each written with `-o json`.",
)
@output_option
@folder_option
def settlement(*, files: tuple[Path, Path] | None, output: str, folder: ClusterFolder) -> None:
    """Show the net position of each bank: + is what the others owe it, - is what it owes them.

    All positions are from one moment, at which every bank had carried out the same payments, so they sum to
    zero. They count from the first payment on and ignore what banks pay each other outside the system. So
    save one every day, and settle the difference between two.
    With more than ten banks, `-o wide` shows who owes whom.
    Exit code: 0, or 8 if they do not sum to zero.

    \b
    Examples:
      cluster settlement
      cluster settlement -o json > friday.json
      cluster settlement --between thursday.json friday.json
    """
    from nodes.core.settlement import check_positions
    from orchestrator.ops.settlement import ask_settlement, compare_settlements

    found = compare_settlements(*files) if files else ask_settlement(folder)
    for line in (
        [json.dumps(found.make_document())] if output == "json" else found.describe(is_wide=output == "wide")
    ):
        click.echo(line)
    imbalances = check_positions(found.positions)
    for line in imbalances:
        click.echo(line, err=True)
    sys.exit(AUDIT_FAILED if imbalances else 0)
