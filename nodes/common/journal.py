"""Priorities for lines that go to systemd's journal, in the format of sd-daemon(3)."""

import os
from contextlib import suppress

PRIORITY_PREFIXES = {"critical": "<2>", "error": "<3>", "warning": "<4>", "info": "<6>"}
"""The prefix for each log level. The journal removes the prefix from the line."""


def is_journal(descriptor: int) -> bool:
    """Return whether a file descriptor is connected to the journal.

    The variable alone does not prove this, because a child process with redirected output inherits it.
    """
    with suppress(OSError):
        status = os.fstat(descriptor)
        return os.environ.get("JOURNAL_STREAM") == f"{status.st_dev}:{status.st_ino}"
    return False
