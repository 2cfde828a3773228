"""The archives of a log, as a test waits for them."""

from contextlib import closing
from pathlib import Path

from nodes.telemetry.archives import Archiver, list_archives
from tests.support.timing import wait_until


def wait_until_compressed(log: Path) -> None:
    """Wait until the archiver of a log has compressed all its archives."""
    wait_until(lambda: not any(each.exists() for each in list_archives(log)), f"compressed archives of {log}")


def archive_now(log: Path) -> None:
    """Turn a log that nobody writes into a compressed archive."""
    with closing(Archiver(log)) as archiver:
        archiver.rotate()
        wait_until_compressed(log)
