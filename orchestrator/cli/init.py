"""`cluster init`: a cluster.yaml and a users.json to start from."""

from importlib.resources import files
from pathlib import Path

import click

from orchestrator.cli.options import output_option
from orchestrator.output.console import print_result

_CHECKOUT = Path(__file__).parent.parent.parent
_FILES = ("cluster.yaml", "users.json")


@click.command()
@click.argument("folder", type=click.Path(path_type=Path, file_okay=False), default=".")
@output_option
def init(*, folder: Path, output: str) -> None:
    """Write a commented cluster.yaml and a users.json into FOLDER, creating it if necessary.

    \b
    Examples:
      cluster init shop
      cd shop && cluster up
    """
    for name in _FILES:
        if (folder / name).exists():
            raise click.ClickException(f"{folder / name} already exists; nothing was written")
    folder.mkdir(parents=True, exist_ok=True)
    for name in _FILES:
        # Private, since others could try to guess the passwords behind the hashes.
        (folder / name).touch(mode=0o600, exist_ok=False)
        (folder / name).write_bytes(_read_template(name))
    written = [str(folder / name) for name in _FILES]
    said = f"Wrote {' and '.join(written)}.\nEdit the ports and users as needed, then run `cluster up` there."
    print_result(output, said, written=written)


def _read_template(name: str) -> bytes:
    """Return a template file from the package, or from the top of a checkout."""
    packaged = files("orchestrator") / "templates" / name
    return packaged.read_bytes() if packaged.is_file() else (_CHECKOUT / name).read_bytes()
