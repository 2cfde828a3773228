"""`cluster export`: the files with which nodes run on other hosts, without the supervisor."""

from pathlib import Path

import click

from interbank.names import fold_node
from orchestrator.cli.options import complete_node, folder_option, output_option
from orchestrator.config.paths import ClusterFolder
from orchestrator.output.console import print_result


class _ExportGroup(click.Group):
    """Reads ``export SBI`` as ``export bank SBI``."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        is_bank = args and args[0] not in (*self.commands, *ctx.help_option_names)
        return super().parse_args(ctx, ["bank", *args] if is_bank else args)


@click.group(cls=_ExportGroup)
def export() -> None:
    """Write the files with which the cluster, or one remote bank, runs without the supervisor.

    \b
    Examples:
      cluster export SBI          short for `cluster export bank SBI`
    """


@export.command("bank")
@click.argument("bank", type=fold_node, shell_complete=complete_node)
@click.argument("target", metavar="[DIR]", required=False, type=click.Path(path_type=Path, file_okay=False))
@output_option
@folder_option
def remote_bank(*, bank: str, target: Path | None, output: str, folder: ClusterFolder) -> None:
    """Write everything that the remote bank BANK needs into DIR (default: ./BANK).

    DIR receives the bank's certificate and private key, the trusted certificate authorities, its accounts, and
    a script, `start`. Copy it to the bank's host, and keep the key private. A running bank reloads the new
    files. An export never touches the bank's database.

    \b
    Examples:
      cluster export SBI && scp -rp SBI sbi.example.org:
      cluster export SBI /mnt/sbi
    """
    from orchestrator.config.cluster_yaml import load_config
    from orchestrator.ops.export import export_bank

    config = load_config(folder.config)
    script = export_bank(config, bank, target or Path(bank))
    message = (
        f"Wrote {script.parent}. Copy it to the host of {config.banks[bank].address}, and start the bank there:"
        f" PYTHON=<checkout>/.venv/bin/python {script}"
        "\nA running bank reloads the new files; restart it only if addresses have changed."
    )
    if folder.database(bank).exists():
        message += (
            f"\n{folder.database(bank)} is left from when the bank ran here: if it has the bank's ledger, move it"
            " to state/ there before the first start; otherwise delete it."
        )
    print_result(output, message, bank=bank, written=str(script.parent), start=str(script))
