"""The long stress test: ``make handshakes``."""

import sys
import tempfile
import time
from pathlib import Path

import click

from tests.integration.handshakes.stress import run_stress


@click.command()
@click.option("--handshakes", default=100_000, show_default=True)
@click.option("--every", default=0.05, show_default=True, help="Seconds between two replacements.")
def main(handshakes: int, every: float) -> None:
    """Make TLS handshakes while the server's certificate is replaced."""
    started = time.monotonic()
    with tempfile.TemporaryDirectory() as folder:
        result = run_stress(Path(folder), handshakes=handshakes, replace_every_s=every)
    click.echo(
        f"{result.handshakes} handshakes in {time.monotonic() - started:.0f} s,"
        f" {result.replacements} replacements, {len(result.served)} certificates seen,"
        f" {len(result.failures)} failures"
    )
    for failure in result.failures[:5]:
        click.echo(f"  {failure}")
    if result.exit_code is not None:
        click.echo(f"the server exited with {result.exit_code}")
    sys.exit(1 if result.failures or result.exit_code is not None else 0)


if __name__ == "__main__":
    main()
