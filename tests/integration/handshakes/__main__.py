"""The long stress test: ``make handshakes``."""

import sys
import tempfile
import time
from pathlib import Path

import click

from tests.integration.handshakes.stress import run_stress


@click.command()
@click.option("--handshakes", default=100_000, show_default=True, help="The number of TLS handshakes to perform.")
@click.option(
    "--every",
    default=0.05,
    show_default=True,
    help="The interval between replacements of the certificate, in seconds.",
)
def main(handshakes: int, every: float) -> None:
    """Test that TLS handshakes keep succeeding while the server's certificate is repeatedly replaced.

    The command exits with status 1 if a handshake fails or the server exits.
    """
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
