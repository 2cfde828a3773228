"""How a process tells its supervisor why it is exiting.

The reason has a pipe of its own. On stderr it can be followed by anything that a library prints during the
shutdown, and it is lost if the disk is full.
"""

import os
from contextlib import suppress
from textwrap import indent

import click

from nodes.common.errors import print_error
from nodes.common.journal import PRIORITY_PREFIXES, is_journal

REASON_MAX_BYTES = 4096
"""An empty pipe has room for this much, so the write never blocks."""
_pipes: list[int] = []


def _use_pipe(_context: click.Context, _option: click.Parameter, descriptor: int | None) -> None:
    if descriptor is not None:
        try:
            os.set_inheritable(descriptor, False)
        except OSError as error:
            raise click.BadParameter(f"file descriptor {descriptor} is not open") from error
        _pipes.append(descriptor)


exit_reason_option = click.option(
    "--exit-reason-fd",
    type=int,
    metavar="FD",
    expose_value=False,
    callback=_use_pipe,
    help="The file descriptor of a pipe inherited from the parent process. If this process fails, it writes the"
    " reason to the pipe.",
)


def report_exit(reason: str) -> None:
    """Print why this process is about to exit, and send the first such reason to the supervisor, if any."""
    print_error(indent(reason, PRIORITY_PREFIXES["error"]) if is_journal(2) else reason)
    if _pipes:
        with suppress(OSError):
            os.write(_pipes.pop(), reason.encode()[:REASON_MAX_BYTES])
