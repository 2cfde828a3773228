"""Simulate power loss: ``python -m tests.simulation.power_loss --images 10000``. Exits with 1 on data loss."""

import argparse
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

from tests.simulation.power_loss.checker import SUBJECTS, check_images


def main() -> int:
    """Check as many images as the options ask for."""
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.power_loss", description=__doc__)
    parser.add_argument("--images", type=int, default=10_000)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--synchronous", choices=("FULL", "NORMAL", "OFF"), default="FULL")
    options = parser.parse_args()
    started = time.monotonic()
    images, lost = 0, Counter[str]()
    with tempfile.TemporaryDirectory() as folder:
        for loss in check_images(Path(folder), options.images, seed=options.seed, synchronous=options.synchronous):
            images += 1
            if loss is not None:
                lost[loss.subject] += 1
                if lost.total() <= 10:
                    print(f"{loss.subject}, recording {loss.recording}, operation {loss.operation}: {loss.what}")
    names = ", ".join(kind.__name__.removesuffix("Subject").lower() for kind in SUBJECTS)
    print(
        f"{images:,} images ({names}) with synchronous={options.synchronous}: {lost.total():,} lost something,"
        f" in {time.monotonic() - started:.1f} s"
    )
    return 1 if lost else 0


if __name__ == "__main__":
    sys.exit(main())
