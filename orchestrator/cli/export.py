"""`cluster export`: writes the files that a bank on another host needs, to be copied there."""

from pathlib import Path

import click

from orchestrator.cli.options import complete_node, folder_option, output_option
from orchestrator.config.folder import ClusterFolder
from orchestrator.output.console import print_result


@click.command()
@click.argument("bank", shell_complete=complete_node)
@click.argument("target", metavar="[DIR]", required=False, type=click.Path(path_type=Path, file_okay=False))
@output_option
@folder_option
def export(*, bank: str, target: Path | None, output: str, folder: ClusterFolder) -> None:
    """Write everything that BANK needs on its own host into DIR (default: BANK in the current folder).

    The folder has the bank's certificate and key, the authorities that it trusts, its accounts, and `start`,
    a script that starts it. Copy the folder to that host. A running bank picks up new files by itself. Its
    books are kept there, and an export never touches them. Only you can read the key: keep it that way.

    \b
    Examples:
      cluster export SBI && scp -rp SBI sbi.example.org:
      cluster export SBI /mnt/sbi
    """
    from orchestrator.config.config import load
    from orchestrator.deploy.export import export_bank

    config = load(folder.config)
    start = export_bank(config, bank, target or Path(bank))
    said = (
        f"Wrote {start.parent}. Copy it to the host of {config.banks[bank].address}, and start the bank there:"
        f" PYTHON=<checkout>/.venv/bin/python {start}"
        "\nA running bank picks up the new files by itself; restart it only if addresses have changed."
    )
    books = folder.database(bank)
    if books.exists():
        said += (
            f"\n{books} is left from when the bank ran here: if it has the bank's books, move it to state/"
            " there before the first start; otherwise delete it."
        )
    print_result(output, said, bank=bank, written=str(start.parent), start=str(start))
