"""Simulate power loss: ``python -m tests.simulation.power_loss --images 10000``. Exits with 1 on data loss."""

import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

import click

from tests.simulation.power_loss.checker import SUBJECTS, check_images


@click.command()
@click.option(
    "--images", "count", default=10_000, help="The number of disk images to check. The default is 10,000."
)
@click.option(
    "--seed",
    default=0,
    help="The random seed, which determines the writes and the power failures. The default is 0.",
)
@click.option(
    "--synchronous",
    type=click.Choice(["FULL", "NORMAL", "OFF"]),
    default="FULL",
    help="SQLite's `synchronous` setting. The default, FULL, must lose nothing. NORMAL and OFF are expected to"
    " lose commits, which shows that the check detects a loss.",
)
def main(count: int, seed: int, synchronous: str) -> None:
    """Simulate power failures, and check that the SQLite databases lose no acknowledged commit.

    The command records the disk writes of a bank, the gateway and a client's outbox. It then builds disk images,
    each of which contains the files as a power failure at a random moment could have left them. It exits with
    status 1 if any image is damaged or has lost data.
    """
    started = time.monotonic()
    images, lost = 0, Counter[str]()
    with tempfile.TemporaryDirectory() as folder:
        for loss in check_images(Path(folder), count, seed=seed, synchronous=synchronous):
            images += 1
            if loss is not None:
                lost[loss.subject] += 1
                if lost.total() <= 10:
                    print(f"{loss.subject}, recording {loss.recording}, operation {loss.operation}: {loss.what}")
    names = ", ".join(kind.__name__.removesuffix("Subject").lower() for kind in SUBJECTS)
    print(
        f"{images:,} images ({names}) with synchronous={synchronous}: {lost.total():,} lost something,"
        f" in {time.monotonic() - started:.1f} s"
    )
    sys.exit(1 if lost else 0)


if __name__ == "__main__":
    main()
